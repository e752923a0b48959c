"""A running node: the state store, consensus and background workers."""
