"""Reads the turns and the versions of memories that a trace visits."""
