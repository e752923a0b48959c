"""Erases a customer's threads and memories, for the console and the CLI.

See docs/design/data-lifecycle.md#forgetting-a-customer.
"""
