"""Erases a customer's data, and expires idle threads."""
