#!/usr/bin/env python3
"""Measures what a growing store costs: commits, reads, starts, memory, replays, new members.

    scripts/growth.py costs [--events 50000 5000000]   # each store is made first: minutes
    scripts/growth.py replay [--events 300000]         # commits during full replays, three nodes
    scripts/growth.py backup [--events 250000]         # commits during a backup of 1 GB
    scripts/growth.py trim [--events 200000]           # commits while heartbeats are trimmed
    scripts/growth.py join [--events 2000000]          # a new member catches up by snapshot
    scripts/growth.py load [--callers 1 64 256]        # processor time of a commit, three nodes

Stores are kept under --folder and used again. Figures are printed as they come; --json FILE keeps
them. Exit code 0: within the bounds, 1: not, and the last lines say what exceeds which.
"""

from __future__ import annotations

import argparse
import json
import shutil
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from scripts.environment import use_project_environment  # noqa: E402  # the path is set above

use_project_environment()

from statehouse.testing import LocalCluster  # noqa: E402  # needs that environment

from scripts.growth import (  # noqa: E402  # as above
    beside,
    bounds,
    clusters,
    costs,
    seen_by_clients,
    starting,
    trimming,
)
from scripts.growth.writing import VALUE_BYTES  # noqa: E402  # as above

_BACKED_UP_VALUE_BYTES = 4000
"""Large values make a gigabyte quickly; a backup copies files, whatever is in them."""

Figures = list[tuple[str, Any]]


def _costs(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    figures: Figures = []
    seen: list[seen_by_clients.Seen] = []
    broken: list[str] = []
    for events in sorted(arguments.events or [50_000, 5_000_000]):
        cluster = clusters.grown(folder / f"grown-{events}", events)
        scratch = cluster.folder / "scratch"
        inside = costs.measure(cluster.node(1).data / "state", scratch)
        shutil.rmtree(scratch)
        try:
            started = starting.start(cluster)
            seen.append(seen_by_clients.measure(cluster.node(1).client_address))
        finally:
            cluster.stop()
        broken += bounds.start(started)
        for what in (inside, started, seen[-1]):
            figures.append((f"{events} events", what))
            print(f"{events} events: {what}", flush=True)
    return figures, broken + list(bounds.costs(seen[0], seen[-1], seen[0]._fields))


def _under_load(
    cluster: LocalCluster,
    loads: Iterable[int],
    measure: Callable[[int], Any],
    judge: Callable[[Any], Iterable[str]],
) -> tuple[Figures, list[str]]:
    """Measures something on three nodes while each number of callers commits."""
    figures: Figures = []
    broken: list[str] = []
    with clusters.running(cluster):
        for number in (2, 3):
            clusters.join(cluster, number)
        for callers in loads:
            told = measure(callers)
            print(f"{callers} callers: slowed by {bounds.share_lost(told):.0%}: {told}", flush=True)
            figures.append((f"{callers} callers", told))
            broken += judge(told)
    return figures, broken


def _replay(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    events = (arguments.events or [300_000])[0]
    cluster = clusters.grown(_copy(folder, events), events)

    def measure(callers: int) -> Any:
        return beside.measure(cluster, callers=callers, seconds=5.0, rounds=3)

    return _under_load(
        cluster, arguments.callers or (16, 64), measure, partial(bounds.slowed, "a replay")
    )


def _backup(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    events = (arguments.events or [250_000])[0]
    cluster = clusters.grown(_copy(folder, events, _BACKED_UP_VALUE_BYTES), events)

    def measure(callers: int) -> Any:
        return beside.back_up(cluster, folder / "backup", callers)

    return _under_load(cluster, arguments.callers or (16, 64), measure, bounds.backup)


def _trim(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    events = (arguments.events or [200_000])[0]
    # Its clock goes on by a second with each group, and the last hour is kept.
    group = min(200, events // 7200)
    options: dict[str, Any] = {"group": group, "writer": trimming.Heartbeats()}
    cluster = clusters.grown(_copy(folder, events, name="beats", **options), events)

    def measure(callers: int) -> Any:
        return trimming.measure(cluster, callers=callers, seconds=5.0, rounds=3)

    return _under_load(
        cluster, arguments.callers or (64,), measure, partial(bounds.slowed, "trimming")
    )


def _join(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    events = (arguments.events or [2_000_000])[0]
    cluster = clusters.grown(_copy(folder, events), events)
    figures: Figures = []
    broken: list[str] = []
    with clusters.running(cluster):
        for number in (2, 3):
            told = clusters.join(cluster, number)
            print(f"node {number}: {told.megabytes_a_second:.0f} MB/s: {told}", flush=True)
            figures.append((f"node {number}", told))
            broken += bounds.join(told)
    return figures, broken


def _load(folder: Path, arguments: argparse.Namespace) -> tuple[Figures, list[str]]:
    cluster = LocalCluster(folder / "loaded", nodes=3, base_port=0)
    figures: Figures = []
    try:
        cluster.start()
        for callers in arguments.callers or (1, 64, 256):
            told = beside.load(cluster, callers, 6.0)
            print(f"{callers} callers: {told}", flush=True)
            figures.append((f"{callers} callers", told))
    finally:
        cluster.wipe()
    return figures, []


def _copy(
    folder: Path, events: int, value_bytes: int = VALUE_BYTES, name: str = "grown", **options: Any
) -> Path:
    """A grown store that others may join; the one it is copied from stays alone."""
    copy = folder / "joined"
    shutil.rmtree(copy, ignore_errors=True)
    grown = clusters.grown(folder / f"{name}-{events}", events, value_bytes, **options)
    shutil.copytree(grown.folder, copy)
    return copy


_MEASURES = {
    "costs": _costs,
    "replay": _replay,
    "backup": _backup,
    "trim": _trim,
    "join": _join,
    "load": _load,
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("measure", choices=_MEASURES)
    parser.add_argument("--events", type=int, nargs="+")
    parser.add_argument("--callers", type=int, nargs="+")
    parser.add_argument("--folder", type=Path, help="of the stores; a temporary one if not given")
    parser.add_argument("--json", type=Path, help="where the figures are written, too")
    arguments = parser.parse_args()
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="growth-"))
    try:
        figures, broken = _MEASURES[arguments.measure](folder, arguments)
    finally:
        if arguments.folder is None:
            shutil.rmtree(folder)
    if arguments.json:
        told = [{"of": of, "what": type(f).__name__, **_plain(f)} for of, f in figures]
        arguments.json.write_text(json.dumps(told, indent=2) + "\n")
    for sentence in broken:
        print(f"TOO MUCH: {sentence}")
    return 1 if broken else 0


def _plain(figure: Any) -> dict[str, float]:
    fields: dict[str, float] = figure._asdict()
    return fields


if __name__ == "__main__":
    sys.exit(main())
