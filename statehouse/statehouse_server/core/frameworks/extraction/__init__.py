"""Extracts the text of a thread from its stored values, for the search of threads."""
