"""Erases a customer's threads and memories, for the console and the CLI. Start at `procedure`."""
