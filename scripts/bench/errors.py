"""The error that aborts a benchmark run."""


class BenchmarkError(Exception):
    """A measurement failed."""
