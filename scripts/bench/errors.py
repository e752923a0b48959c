"""The error that aborts a benchmark run."""


class BenchmarkError(Exception):
    """A measurement failed."""


class SaturatedError(BenchmarkError):
    """A sample of latencies was taken while all CPUs were busy, and is not published."""


class SkippedError(Exception):
    """A section needs a program that is not installed. The message says what to install."""
