"""Measures how performance changes as the store grows; the entry point is scripts/growth.py."""
