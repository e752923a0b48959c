"""Chooses nodes, retries calls and numbers commits."""
