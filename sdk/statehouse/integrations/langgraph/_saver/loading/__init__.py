"""Finds checkpoints, and loads their values and pending writes."""
