"""Selects crash points for each scenario, runs them and combines the results."""

import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.crashpoints.points import Point, SeriesResult, choose_points
from tests.crashpoints.single_node import SingleNode, crash_fresh_node, crash_repeatedly
from tests.crashpoints.three_nodes import SERVING_CALLS, crash_one_of_three

RECOVERY_S_MAX = 60.0
"""Generous enough for a busy machine; it only detects a stuck recovery."""

Series = tuple[str, Callable[[Path, list[Point]], SeriesResult], list[Point]]


@dataclass
class Outcome:
    """The combined results. The run passes only if there are no violations."""

    points: int = 0
    points_by_role: dict[str, int] = field(default_factory=dict)
    missed: list[str] = field(default_factory=list)
    reopened_s_max: float = 0.0
    violations: list[str] = field(default_factory=list)

    def to_dict(self) -> dict[str, Any]:
        return dict(vars(self))


def run(directory: Path, seed: int, points: int | None) -> Outcome:
    """Run `points` crash points drawn from the seed, or all of them if None.

    Two scenarios run concurrently.
    """
    rng = random.Random(seed)
    node = SingleNode(directory / "measured")
    first_start_calls, restart_calls = node.measure(), node.measure()
    point_counts = (None, None, None) if points is None else _split_points(points)
    series: list[Series] = [
        ("fresh node", crash_fresh_node, choose_points(first_start_calls, point_counts[0], rng)),
        ("repeated crashes", crash_repeatedly, choose_points(restart_calls, point_counts[1], rng)),
        ("one of three", crash_one_of_three, choose_points(SERVING_CALLS, point_counts[2], rng)),
    ]
    # With few points, some scenarios get none.
    series = [entry for entry in series if entry[2]]
    outcome = Outcome()
    with ThreadPoolExecutor(2) as pool:
        futures = [
            pool.submit(scenario, directory, scenario_points)
            for _, scenario, scenario_points in series
        ]
        for (role, _, _), future in zip(series, futures, strict=True):
            _add(outcome, role, future.result())
    return outcome


def _split_points(points: int) -> tuple[int, int, int]:
    repeated_count = three_node_count = points * 3 // 10
    return points - repeated_count - three_node_count, repeated_count, three_node_count


def _add(outcome: Outcome, role: str, results: SeriesResult) -> None:
    outcome.points += len(results.hit)
    outcome.points_by_role[role] = len(results.hit)
    outcome.missed += [f"{role}, {point}" for point in results.missed]
    outcome.violations += results.violations
    slowest_s = max(results.reopened_s, default=0.0)
    outcome.reopened_s_max = max(outcome.reopened_s_max, round(slowest_s, 2))
    if slowest_s > RECOVERY_S_MAX:
        outcome.violations.append(f"{role}: a node took {slowest_s:.1f} s to recover")
