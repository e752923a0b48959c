"""How long work shares the node's event loop with other calls."""

from typing import TypeAlias

Pause: TypeAlias = None
"""The `None` that a generator yields to say "let other calls run".

A scan may read a million rows to find two. Its type is therefore `Iterator[Row | Pause]`, and it
yields, say, `None, None, row, None, row`. At each item, the code that drives the scan checks
whether its time slice is used up. A generator that consumes such an iterator must pass the pauses
on, or it blocks the event loop until the next row.
"""
