"""Computes vectors, and ranks records in memory. `calls.search` keeps an index up to date."""
