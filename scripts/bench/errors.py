"""The error that aborts a benchmark run."""


class BenchmarkError(Exception):
    """A measurement failed."""


class SaturatedError(BenchmarkError):
    """A sample of latencies was taken while all CPUs were busy, and is not published."""
