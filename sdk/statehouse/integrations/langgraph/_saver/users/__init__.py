"""Decides whose thread a run works on, and whether that user may write to it."""
