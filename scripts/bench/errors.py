"""The error that aborts a benchmark run."""

from __future__ import annotations


class BenchmarkError(Exception):
    """A measurement failed."""
