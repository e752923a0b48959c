"""Follows words that an answer ignored through a thread: its state and its model calls."""
