"""Verifies stored rows against the hash chain."""
