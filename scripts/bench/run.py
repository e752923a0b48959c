"""The context in which a section runs: its options, its directory and its rounds."""

import argparse
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Final, Self, TypeVar

import psutil

from scripts.bench.errors import SaturatedError

ROOT: Final = Path(__file__).resolve().parents[2]
PEERS: Final = ("etcd", "etcd-newer", "postgresql", "postgresql-quorum")
"""The servers that `--peers` selects from."""
DEFAULT_ROUNDS: Final = 3
QUICK_FRACTION: Final = 0.25
SATURATED_PERCENT: Final = 92

T = TypeVar("T")
Samples = dict[str, list[float]]
"""One value per round, by system."""


def log(message: str) -> None:
    """Show progress."""
    print(f"bench: {message}", file=sys.stderr, flush=True)


class Run:
    """One execution of a section. On exit, it stops what was started and deletes the data."""

    def __init__(self, options: argparse.Namespace, rounds: int = DEFAULT_ROUNDS) -> None:
        self.options = options
        self.quick: bool = options.quick
        self.rounds: int = options.rounds or (1 if self.quick else rounds)
        self.versions: dict[str, str] = {}
        """The versions of other software that was measured, by name."""
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        temporary_directory = tempfile.TemporaryDirectory(
            prefix="bench-", dir=self.options.directory
        )
        self.directory = Path(self.enter(temporary_directory)).resolve()
        self.directory.chmod(0o711)  # PostgreSQL may run as another user.
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def enter(self, manager: AbstractContextManager[T]) -> T:
        """Enter a context that lasts until the section ends."""
        return self._stack.enter_context(manager)

    def seconds(self, default_s: float) -> float:
        """Return the duration of a sample, given the section's default."""
        return self.options.seconds or default_s * (QUICK_FRACTION if self.quick else 1)

    def paired(
        self,
        samplers: Mapping[str, Callable[[], Mapping[str, float]]],
        *,
        at_full_load: bool = False,
        rounds_max: int | None = None,
    ) -> dict[str, Samples]:
        """Sample every system once per round, so that machine noise affects all of them alike.

        Args:
            samplers: For each system, a function that measures it and returns values by metric.
            at_full_load: Whether the load may use all CPUs, as that of callers who never pause.
            rounds_max: Fewer rounds than the section's, for samples that take long.

        Returns:
            The samples by metric, with the systems in the order of `samplers`.

        Raises:
            SaturatedError: Otherwise, if the machine had no CPU time to spare during a sample.
        """
        metrics: dict[str, Samples] = defaultdict(lambda: {system: [] for system in samplers})
        systems = list(samplers)
        for number in range(min(self.rounds, rounds_max or self.rounds)):
            first = number % len(systems)
            for system in systems[first:] + systems[:first]:
                psutil.cpu_percent()
                for metric, value in samplers[system]().items():
                    metrics[metric][system].append(value)
                if not at_full_load:
                    self._check_saturation(system, psutil.cpu_percent())
        return dict(metrics)

    def _check_saturation(self, system: str, busy_percent: float) -> None:
        if busy_percent < SATURATED_PERCENT:
            return
        problem = (
            f"the machine was saturated ({busy_percent:.0f}% busy) while {system} was measured, so "
            "its latency is mostly waiting for a CPU; stop other programs, or lower --rate"
        )
        if not self.quick:
            raise SaturatedError(problem)
        log(problem)
