"""Erases a customer's threads and memories. Start at `procedure`."""
