"""The public v1 protocol, on any node."""
