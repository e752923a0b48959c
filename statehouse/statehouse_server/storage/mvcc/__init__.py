"""Finds the keys of an agent, with those that a fork inherits."""
