"""Embedded mode: the node that a client starts for a data directory."""
