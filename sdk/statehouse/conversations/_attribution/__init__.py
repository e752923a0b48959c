"""Connects a memory with the steps that wrote it and read it."""
