"""Exact counts, for sections that check results against a known truth on several seeds."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from scripts.bench.results import Row, Target
from scripts.bench.run import Run, log

SEEDS: Final = (1, 2)


class Goal(NamedTuple):
    """A bound on the ratio of a count to its total, over all seeds."""

    ratio: float
    is_minimum: bool = False


ALL: Final = Goal(1, is_minimum=True)
NONE: Final = Goal(0)


class Count(NamedTuple):
    """A figure of one seed. It is shown as "value of total", or as their ratio if `is_mean`."""

    name: str
    value: int
    total: int
    goal: Goal | None = None
    is_mean: bool = False


def count_rows(run: Run, play: Callable[[int], Iterable[Count]]) -> Iterator[Row]:
    """Call `play` with each seed, and yield a row for each figure, with a column per seed."""
    figures: dict[str, dict[str, Count]] = defaultdict(dict)
    for seed in SEEDS[:1] if run.quick else SEEDS:
        for count in play(seed):
            log(f"{count.name}: {count.value} of {count.total}")
            figures[count.name][f"Seed {seed}"] = count
    yield from map(row_of, figures.values())


def row_of(counts: dict[str, Count]) -> Row:
    """Return the row of one figure, given its count in each column."""
    first = next(iter(counts.values()))
    values = {column: [count.value] for column, count in counts.items()}
    totals = {column: count.total for column, count in counts.items()}
    target = None
    if first.goal:
        target = Target(first.goal.ratio * (1 if first.is_mean else sum(totals.values())))
    is_minimum = first.goal is not None and first.goal.is_minimum
    return Row(first.name, "", values, target, is_minimum, totals, first.is_mean)
