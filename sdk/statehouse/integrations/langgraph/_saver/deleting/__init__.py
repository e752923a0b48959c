"""Deletes, prunes, rewinds and erases threads."""
