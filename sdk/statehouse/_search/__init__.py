"""Ranks records in memory, without I/O. `_calls.search` keeps an index up to date."""
