"""Permanently erases a customer's threads and memories, as `statehousectl forget` does.

`forget` takes a client first. With a `Statehouse` it returns its result; with an
`AsyncStatehouse`, await it.
"""

from statehouse.forgetting._api import forget
from statehouse.forgetting._results import ForgetIncompleteError, Item, Report

__all__ = ["ForgetIncompleteError", "Item", "Report", "forget"]
