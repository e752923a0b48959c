"""Decides which sentences state the traced claim, and stores those verdicts."""
