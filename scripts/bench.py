#!/usr/bin/env python3
"""Benchmarks Statehouse against etcd, PostgreSQL and Redis in one interleaved run.

    scripts/bench.py [--quick] [--only SYSTEM ...] [--callers N ...] [--rounds N]
                     [--json FILE] [--plots DIR] [--page FILE] [--directory DIR]
    scripts/bench.py --mixed [--quick]      interference between readers, writers and watchers
    scripts/bench.py --from FILE --page FILE --plots DIR     show saved results

Every system is configured for durability and runs the same workloads from one Python client
process. The script starts and stops the servers itself, on loopback, in a temporary directory.
Systems that are not installed are skipped: install Debian's etcd-server, postgresql and
redis-server, and run `pip install '.[bench]'`. Exits with 1 if a measurement fails or if the
failover time of Statehouse exceeds guarantee G8.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, cast

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from scripts.environment import use_project_environment  # noqa: E402  # the path is set above

use_project_environment()

from statehouse.testing import ClusterError  # noqa: E402  # needs that environment

from scripts.bench import failover, machine, mixed, page, rounds, tables  # noqa: E402  # as above
from scripts.bench.errors import BenchmarkError  # noqa: E402  # as above
from scripts.bench.results import Results, System  # noqa: E402  # as above
from scripts.bench.servers import etcd, postgresql, redis, statehouse  # noqa: E402  # as above
from scripts.bench.workloads import CALLERS, EVERYTHING, QUICK, chosen  # noqa: E402  # as above

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType

    from scripts.bench.servers.interface import Replicated, Server

SERVERS: dict[str, type[Server]] = {
    "statehouse": statehouse.Server,
    "etcd": etcd.Server,
    "postgresql": postgresql.Server,
    "redis": redis.Server,
}
BACKGROUND_CPU_MAX = 0.15
"""The fraction of CPU that kernel threads, such as those for disk I/O, use on an idle machine."""

REPLICATED: tuple[str, ...] = ("statehouse", "etcd")


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="a shorter run, under 3 minutes")
    parser.add_argument("--mixed", action="store_true", help="measure Statehouse under mixed loads")
    parser.add_argument("--only", action="append", default=[], choices=SERVERS, metavar="SYSTEM")
    parser.add_argument("--callers", action="append", default=[], type=int, choices=CALLERS)
    parser.add_argument("--rounds", type=int, help="number of rounds (default 5, quick 2)")
    parser.add_argument("--measure-s", type=float, help="seconds per sample (default 3, quick 0.6)")
    parser.add_argument("--events", type=int, help="events to replay (default 100000, quick 10000)")
    parser.add_argument("--failovers", type=int, help="per failure mode (default 5, quick 1)")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the results")
    parser.add_argument("--plots", type=Path, metavar="DIR", help="write SVG plots")
    parser.add_argument("--page", type=Path, metavar="FILE", help="update this page's tables")
    parser.add_argument("--directory", type=Path, help="parent of the temporary data directory")
    parser.add_argument("--from", dest="saved", type=Path, metavar="FILE", help="load results")
    return parser


def _plan(arguments: argparse.Namespace) -> rounds.Plan:
    quick = arguments.quick
    count, measure_s, events = (2, 0.6, 10_000) if quick else (5, 3.0, 100_000)
    measure_s = arguments.measure_s or measure_s
    return rounds.Plan(
        rounds=arguments.rounds or count,
        workloads=chosen(QUICK if quick else EVERYTHING, tuple(arguments.callers)),
        warm_up_s=measure_s / 3,
        measure_s=measure_s,
        history_events=arguments.events or events,
    )


def _missing() -> dict[str, str]:
    reasons = {name: server.missing() for name, server in SERVERS.items()}
    return {name: reason for name, reason in reasons.items() if reason}


def measure(arguments: argparse.Namespace, directory: Path) -> Results:
    """Run the whole benchmark."""
    plan = _plan(arguments)
    skipped = _missing()
    selected = arguments.only or list(SERVERS)
    servers = {
        name: SERVERS[name](directory / name)
        for name in SERVERS
        if name in selected and name not in skipped
    }
    results = Results(machine.describe(directory), _settings(plan))
    results.skipped = {name: reason for name, reason in skipped.items() if name in selected}
    for name, reason in results.skipped.items():
        _log(f"{name} is skipped: {reason}")
    rounds.run(servers, plan, results, _log)
    results.systems = {
        name: System(server.version(), server.setup) for name, server in servers.items()
    }
    times = (1 if arguments.quick else 5) if arguments.failovers is None else arguments.failovers
    for name in REPLICATED:
        if name in servers and times:
            _measure_failovers(
                name, cast("Replicated", servers[name]), times, arguments.quick, results
            )
    return results


def _measure_failovers(
    name: str, server: Replicated, times: int, quick: bool, results: Results
) -> None:
    """Add the system's failover times for each failure mode to the results."""
    try:
        server.start()
        for mode, loss in list(failover.LOSSES.items())[: 1 if quick else None]:
            all_s = failover.measure(name, server, loss, times)
            results.failovers_s.setdefault(mode, {})[name] = all_s
            _log(f"the leader {mode}: {name}, {', '.join(f'{seconds:.2f} s' for seconds in all_s)}")
    finally:
        server.stop()


def measure_mixed(quick: bool, directory: Path) -> None:
    """Print the mixed-load measurements and their bounds."""
    server = statehouse.Server(directory / "mixed")
    try:
        server.start()
        mixed.fill(server.address)
        print(mixed.HEADER)
        for check in mixed.measure(server.address, measure_s=2 if quick else 10):
            print(check, flush=True)
        print(mixed.watch_delivery(server.address))
        print(mixed.commits_with_a_paused_leader(server))
    finally:
        server.stop()


def _settings(plan: rounds.Plan) -> dict[str, str]:
    return {
        "measured": f"{plan.rounds} rounds of {plan.measure_s:g} s per sample, each after a "
        f"warm-up of {plan.warm_up_s:.2g} s",
        "replayed": f"{plan.history_events:,} events of one agent",
        "when": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
    }


def show(results: Results, arguments: argparse.Namespace) -> None:
    """Print the tables and write the requested files."""
    print(tables.report(results))
    if (
        background_cpu := results.background_cpu()
    ) is not None and background_cpu.median > BACKGROUND_CPU_MAX:
        _log(f"noisy machine: other processes used {background_cpu.median:.0%} of the CPUs")
    if arguments.json:
        arguments.json.write_text(results.to_json())
    if arguments.page:
        page.update(arguments.page, results)
    if arguments.plots:
        from scripts.bench import plots

        for path in plots.draw(results, arguments.plots):
            _log(f"wrote {path}")


@contextlib.contextmanager
def _temporary_directory(parent: Path | None) -> Iterator[Path]:
    """Yield a temporary directory that the postgres user can traverse."""
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=parent))
    directory.chmod(0o711)
    try:
        yield directory
    finally:
        shutil.rmtree(directory)


def _log(line: str) -> None:
    print(f"bench: {line}", file=sys.stderr, flush=True)


def _interrupt(number: int, _frame: FrameType | None) -> None:
    # Ignore further signals so that the servers are shut down cleanly.
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def main() -> int:
    arguments = _parser().parse_args()
    if arguments.saved:
        show(Results.from_json(arguments.saved.read_text()), arguments)
        return 0
    # Stop the servers on SIGTERM as well.
    signal.signal(signal.SIGTERM, _interrupt)
    try:
        with _temporary_directory(arguments.directory) as directory:
            if arguments.mixed:
                measure_mixed(arguments.quick, directory)
                return 0
            results = measure(arguments, directory)
    except (BenchmarkError, ClusterError) as error:
        print(f"bench: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    show(results, arguments)
    failovers_s = results.failovers_s.get("dies", {}).get("statehouse")
    if failovers_s and not failover.meets_guarantee(failovers_s):
        _log("the failover time of Statehouse exceeds guarantee G8")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
