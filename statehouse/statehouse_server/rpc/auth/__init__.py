"""Knows who clients are, and judges what they may do."""
