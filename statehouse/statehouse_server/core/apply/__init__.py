"""Applies log entries: decides what each transaction changes."""
