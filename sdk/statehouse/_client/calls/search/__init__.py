"""Searches an agent by keywords or by meaning, in the node or in an index."""
