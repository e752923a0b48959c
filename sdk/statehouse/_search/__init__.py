"""Computes vectors, and ranks records in memory. `_calls.search` keeps an index up to date."""
