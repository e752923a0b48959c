#!/usr/bin/env python3
"""Measures how latency, startup, memory and background work scale with the store's size.

    scripts/growth.py costs [--events 50000 5000000]   # populating the stores takes minutes
    scripts/growth.py replay [--events 300000]         # commits during full replays, three nodes
    scripts/growth.py backup [--events 250000]         # commits during a backup of 1 GB
    scripts/growth.py trim [--events 200000]           # commits while heartbeats are trimmed
    scripts/growth.py join [--events 2000000]          # a new member catches up by snapshot
    scripts/growth.py load [--callers 1 64 256]        # CPU time per commit, three nodes
    scripts/growth.py overheads                        # CPU time of the CLI and a metrics scrape

Stores under --directory are reused. Results are printed as they are measured, and --json FILE saves
them. Exits with 1 and lists the violations if a bound is exceeded.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from scripts.environment import use_project_environment  # noqa: E402  # the path is set above

use_project_environment()

from statehouse.testing import LocalCluster  # noqa: E402  # needs that environment

from scripts.growth import (  # noqa: E402  # as above
    bounds,
    client_latency,
    clusters,
    costs,
    interference,
    overheads,
    startup,
    trimming,
)
from scripts.growth.workload import VALUE_BYTES  # noqa: E402  # as above

_BACKED_UP_VALUE_BYTES = 4000
"""Large values reach a gigabyte quickly, and a backup copies files regardless of content."""

Measurements = list[tuple[str, Any]]


def _costs(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    measurements: Measurements = []
    latencies: list[client_latency.Latencies] = []
    violations: list[str] = []
    for events in sorted(arguments.events or [50_000, 5_000_000]):
        cluster = clusters.populated(directory / f"grown-{events}", events)
        scratch = cluster.directory / "scratch"
        cpu_costs = costs.measure(cluster.node(1).data / "state", scratch)
        shutil.rmtree(scratch)
        try:
            started = startup.start(cluster)
            latencies.append(client_latency.measure(cluster.node(1).client_address))
        finally:
            cluster.stop()
        violations += bounds.start(started)
        for result in (cpu_costs, started, latencies[-1]):
            measurements.append((f"{events} events", result))
            print(f"{events} events: {result}", flush=True)
    return measurements, violations + list(bounds.costs(latencies[0], latencies[-1]))


def _under_load(
    cluster: LocalCluster,
    loads: Iterable[int],
    measure: Callable[[int], Any],
    check: Callable[[Any], Iterable[str]],
) -> tuple[Measurements, list[str]]:
    """Run a measurement on three nodes for each number of concurrent committers."""
    measurements: Measurements = []
    violations: list[str] = []
    with clusters.running(cluster):
        for number in (2, 3):
            clusters.join(cluster, number)
        for callers in loads:
            result = measure(callers)
            print(
                f"{callers} callers: slowed by {bounds.slowdown(result):.0%}: {result}", flush=True
            )
            measurements.append((f"{callers} callers", result))
            violations += check(result)
    return measurements, violations


def _replay(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    events = (arguments.events or [300_000])[0]
    cluster = clusters.populated(_copy(directory, events), events)

    def measure(callers: int) -> Any:
        return interference.measure(cluster, callers=callers, seconds=5.0, rounds=3)

    return _under_load(
        cluster, arguments.callers or (16, 64), measure, partial(bounds.check_slowdown, "a replay")
    )


def _backup(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    events = (arguments.events or [250_000])[0]
    cluster = clusters.populated(_copy(directory, events, _BACKED_UP_VALUE_BYTES), events)

    def measure(callers: int) -> Any:
        return interference.back_up(cluster, directory / "backup", callers)

    return _under_load(cluster, arguments.callers or (16, 64), measure, bounds.backup)


def _trim(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    events = (arguments.events or [200_000])[0]
    # The simulated clock advances one second per group, and the last hour is retained.
    group = min(200, events // 7200)
    options: dict[str, Any] = {"group": group, "writer": trimming.Heartbeats()}
    cluster = clusters.populated(_copy(directory, events, name="beats", **options), events)

    def measure(callers: int) -> Any:
        return trimming.measure(cluster, callers=callers, seconds=5.0, rounds=3)

    return _under_load(
        cluster, arguments.callers or (64,), measure, partial(bounds.check_slowdown, "trimming")
    )


def _join(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    events = (arguments.events or [2_000_000])[0]
    cluster = clusters.populated(_copy(directory, events), events)
    measurements: Measurements = []
    violations: list[str] = []
    with clusters.running(cluster):
        for number in (2, 3):
            result = clusters.join(cluster, number)
            print(f"node {number}: {result.megabytes_per_second:.0f} MB/s: {result}", flush=True)
            measurements.append((f"node {number}", result))
            violations += bounds.join(result)
    return measurements, violations


def _load(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    cluster = LocalCluster(directory / "loaded", nodes=3, base_port=0)
    measurements: Measurements = []
    try:
        cluster.start()
        for callers in arguments.callers or (1, 64, 256):
            result = interference.load(cluster, callers, 6.0)
            print(f"{callers} callers: {result}", flush=True)
            measurements.append((f"{callers} callers", result))
    finally:
        cluster.wipe()
    return measurements, []


def _overheads(directory: Path, arguments: argparse.Namespace) -> tuple[Measurements, list[str]]:
    result = overheads.measure(directory / "overheads")
    print(result, flush=True)
    return [("one node", result)], list(bounds.overheads(result))


def _copy(
    directory: Path,
    events: int,
    value_bytes: int = VALUE_BYTES,
    name: str = "grown",
    **options: Any,
) -> Path:
    """Copy a populated store, so that adding members leaves the original unchanged."""
    copy = directory / "joined"
    shutil.rmtree(copy, ignore_errors=True)
    source = clusters.populated(directory / f"{name}-{events}", events, value_bytes, **options)
    shutil.copytree(source.directory, copy)
    return copy


_MEASURES = {
    "costs": _costs,
    "replay": _replay,
    "backup": _backup,
    "trim": _trim,
    "join": _join,
    "load": _load,
    "overheads": _overheads,
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("measure", choices=_MEASURES)
    parser.add_argument("--events", type=int, nargs="+")
    parser.add_argument("--callers", type=int, nargs="+")
    parser.add_argument(
        "--directory", type=Path, help="where to keep the stores (default: temporary)"
    )
    parser.add_argument("--json", type=Path, help="save the results to this file")
    arguments = parser.parse_args()
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="growth-"))
    try:
        measurements, violations = _MEASURES[arguments.measure](directory, arguments)
    finally:
        if arguments.directory is None:
            shutil.rmtree(directory)
    if arguments.json:
        result = [
            {"case": case, "type": type(m).__name__, **m._asdict()} for case, m in measurements
        ]
        arguments.json.write_text(json.dumps(result, indent=2) + "\n")
    for violation in violations:
        print(f"BOUND EXCEEDED: {violation}")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
