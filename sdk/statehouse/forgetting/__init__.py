"""Permanently erases a customer's threads and memories, as `statehousectl forget` does.

`forget` and `forget_many` take a client first. With a `Statehouse` they return their result; with
an `AsyncStatehouse`, await them.
"""

from statehouse.forgetting._api import Customer, forget, forget_many
from statehouse.forgetting._results import ForgetIncompleteError, Item, Report

__all__ = ["Customer", "ForgetIncompleteError", "Item", "Report", "forget", "forget_many"]
