"""Stores a checkpoint or a task's writes: `base`, `plan`, `writer`. See ../README.md."""
