"""The timer and the percentile function of all sections."""

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Self

from scripts.bench.errors import BenchmarkError


class Timer:
    """Measures the wall time of a `with` block, which may await."""

    def __enter__(self) -> Self:
        self._started_s = time.perf_counter()
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.perf_counter() - self._started_s
        self.ms = self.seconds * 1000


def elapsed_ms(call: Callable[..., object], *arguments: Any, **options: Any) -> float:
    """Return the latency of one blocking call."""
    with Timer() as timer:
        call(*arguments, **options)
    return timer.ms


def percentile(values: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of the latencies in one sample."""
    if not values:
        raise BenchmarkError("no call completed during a sample; increase --seconds")
    return sorted(values)[max(0, math.ceil(fraction * len(values)) - 1)]


def p50_ms(call: Callable[[], object], repetitions: int) -> float:
    """Repeat a blocking call, and return its median latency."""
    return percentile([elapsed_ms(call) for _ in range(repetitions)], 0.5)
