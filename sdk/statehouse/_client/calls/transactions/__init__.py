"""Buffers a transaction, and commits it exactly once."""
