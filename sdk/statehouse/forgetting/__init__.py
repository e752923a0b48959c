"""Permanently erases a customer's threads and memories, or writes a copy of them.

The functions take a client first. With a `Statehouse` they return their result; with an
`AsyncStatehouse`, await them.
"""

from statehouse.forgetting._api import Customer, export_customer, forget, forget_many
from statehouse.forgetting._results import (
    ExportIncompleteError,
    ExportReport,
    ForgetIncompleteError,
    Item,
    Report,
)

__all__ = [
    "Customer",
    "ExportIncompleteError",
    "ExportReport",
    "ForgetIncompleteError",
    "Item",
    "Report",
    "export_customer",
    "forget",
    "forget_many",
]
