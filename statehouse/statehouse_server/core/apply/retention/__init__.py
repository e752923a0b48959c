"""Forgets values: those that somebody erased, and history that no rule keeps."""
