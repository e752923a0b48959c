"""Erases a customer's threads and memories, for the console and the CLI.

See docs/design/data-lifecycle.md#forgetting-a-customer.
"""

from statehouse._forget.model import Remainder, Report, Request
from statehouse._forget.procedure import forget, preview

__all__ = ["Remainder", "Report", "Request", "forget", "preview"]
