"""Reads a list page by page, like a client that keeps only the last key it saw."""

from itertools import islice


def in_pages(read, *, reverse, size=2):
    """Collects all names or records from `read(after=, reverse=)`, one page at a time."""
    collected, after = [], ""
    while page := list(islice((row for row in read(after=after, reverse=reverse) if row), size)):
        collected += page
        after = getattr(page[-1], "key", page[-1])
    return collected
