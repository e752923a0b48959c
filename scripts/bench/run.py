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
HEADLINE_ROUNDS: Final = 20
"""For the README's figures and the comparison with etcd. A median of three does not repeat."""
QUICK_FRACTION: Final = 0.25
SATURATED_PERCENT: Final = 92

T = TypeVar("T")
Samples = dict[str, list[float]]
"""One value per round, by system."""


def log(message: str) -> None:
    """Show progress."""
    print(f"bench: {message}", file=sys.stderr, flush=True)


def _order(systems: list[str], round_number: int) -> list[str]:
    """Return the order of a round. Each system goes first in turn, and then the order reverses.

    Otherwise the work that one system defers would always fall into the same other one's sample.
    """
    cycle, first = divmod(round_number, len(systems))
    order = systems[first:] + systems[:first]
    return order[::-1] if cycle % 2 else order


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
        warm_up: bool = False,
    ) -> dict[str, Samples]:
        """Sample every system once per round, so that machine noise affects all of them alike.

        Args:
            samplers: For each system, a function that measures it and returns values by metric.
            at_full_load: Whether the load may use all CPUs, as that of callers who never pause.
            rounds_max: Fewer rounds than the section's, for samples that take long.
            warm_up: Whether to take one sample of each system first, and discard it.

        Returns:
            The samples by metric, with the systems in the order of `samplers`.

        Raises:
            SaturatedError: Otherwise, if the machine had no CPU time to spare during a sample.
        """
        metrics: dict[str, Samples] = defaultdict(lambda: {system: [] for system in samplers})
        if warm_up:
            for sample in samplers.values():
                sample()
        for number in range(min(self.rounds, rounds_max or self.rounds)):
            for system in _order(list(samplers), number):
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
