#!/usr/bin/env python3
"""Run the deterministic cluster simulation in tests/simulation over a range of seeds.

    scripts/simulate.py [--seeds 100] [--start 0] [--seconds S] [--jobs 1] [--verbose]
    scripts/simulate.py --keep-going         run all seeds, and list every one that fails
    scripts/simulate.py --workloads [NAME ...]   use these instead of those that each seed draws
    scripts/simulate.py --mutant NAME        disable one safety check; expects a violation
    scripts/simulate.py --list-mutants

A seed produces the same run on every machine; the script re-executes itself with hash
randomization disabled. A mutant's scripted scenario runs first, if it has one. Without --start,
its seeds begin at the one known to catch it, with that seed's workloads. Exits with status 1 on a
violation, printing the command that reproduces it, or if the run had too little coverage to be
meaningful.
"""

import argparse
import logging
import multiprocessing
import os
import sys
import time
import traceback
from dataclasses import replace
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), *(str(ROOT / name) for name in ("cluster", "statehouse", "sdk"))]

from scripts.environment import use_project_environment  # noqa: E402

use_project_environment()

from tests.simulation.known_seeds import seed_of  # noqa: E402
from tests.simulation.mutants import MUTANTS, mutation  # noqa: E402
from tests.simulation.options import WORKLOADS, draw  # noqa: E402
from tests.simulation.scenarios import SCENARIOS, run_scenario  # noqa: E402
from tests.simulation.simulation import Simulation  # noqa: E402
from tests.simulation.summary import summarize  # noqa: E402
from tests.simulation.world import Report  # noqa: E402


def main() -> int:
    arguments = _parse()
    if arguments.list_mutants:
        print("\n".join(MUTANTS))
        return 0
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(
            sys.executable, [sys.executable, *sys.argv], {**os.environ, "PYTHONHASHSEED": "0"}
        )
    # pysyncobj logs warnings under mutants, which the checker reports more precisely.
    logging.disable(logging.CRITICAL)
    if arguments.mutant in SCENARIOS:
        with mutation(arguments.mutant):
            violation = run_scenario(arguments.mutant)
        if violation:
            print(f"scenario: {violation}")
            return 1
    return _run(arguments)


def _run(arguments: argparse.Namespace) -> int:
    started = time.monotonic()
    seeds = range(arguments.start, arguments.start + arguments.seeds)
    run = partial(
        run_seed, workloads=arguments.workloads, seconds=arguments.seconds, mutant=arguments.mutant
    )
    reports: list[Report] = []
    with multiprocessing.Pool(arguments.jobs) as pool:
        for report in pool.imap(run, seeds):
            reports.append(report)
            if arguments.verbose:
                print(f"seed {report.seed}: {report.virtual_s:.1f} s, trace {report.trace}")
            if report.violation:
                if not arguments.keep_going:
                    break
                print(f"seed {report.seed} failed", file=sys.stderr)
    summary = summarize(reports)
    print(summary.line(time.monotonic() - started))
    print(f"coverage: {summary.reached()}")
    if arguments.verbose:
        for name, count in sorted(summary.counts.items()):
            print(f"{count:>9} {name}")
    for failed in (report for report in reports if report.violation):
        print(f"seed {failed.seed}: {failed.violation}")
        print(failed.details, end="")
        print(f"reproduce: {_command(failed.seed, arguments)}")
    if summary.violations:
        return 1
    # The coverage minimums apply only to runs that the seeds alone determine.
    is_restricted = arguments.seconds or arguments.mutant or arguments.workloads is not None
    missing = [] if is_restricted else summary.coverage_gaps()
    for gap in missing:
        print(f"insufficient coverage: {gap}")
    return 1 if missing else 0


def run_seed(seed: int, workloads: list[str] | None, seconds: float | None, mutant: str) -> Report:
    """Run one seed, and return a report that can be passed between processes."""
    options = draw(seed, workloads)
    if seconds is not None:
        options = replace(options, faulty_s=seconds)
    with mutation(mutant):
        report = Simulation(options).run()
    if report.cause is not None:
        report.details = "".join(traceback.format_exception(report.cause))
        report.cause = None
    return report


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seeds", type=int, default=100, help="number of consecutive seeds")
    parser.add_argument("--start", type=int, help="first seed (default: 0)")
    parser.add_argument("--seconds", type=float, help="virtual seconds of faults in each run")
    parser.add_argument("--jobs", type=int, default=1, help="number of worker processes")
    parser.add_argument("--keep-going", action="store_true", help="continue after a violation")
    parser.add_argument(
        "--workloads", nargs="*", choices=WORKLOADS, metavar="NAME", help=", ".join(WORKLOADS)
    )
    parser.add_argument("--mutant", default="", choices=["", *MUTANTS], metavar="NAME")
    parser.add_argument("--list-mutants", action="store_true")
    parser.add_argument("--verbose", action="store_true", help="print each seed and all counters")
    arguments = parser.parse_args()
    if arguments.start is None:
        known = seed_of(arguments.mutant)
        arguments.start = known.number if known else 0
        if known and arguments.workloads is None:
            arguments.workloads = known.workloads
    return arguments


def _command(seed: int, arguments: argparse.Namespace) -> str:
    command = f"scripts/simulate.py --seeds 1 --start {seed}"
    command = " ".join([command, "--workloads", *sorted(draw(seed, arguments.workloads).workloads)])
    if arguments.seconds is not None:
        command += f" --seconds {arguments.seconds:g}"
    return command + (f" --mutant {arguments.mutant!r}" if arguments.mutant else "")


if __name__ == "__main__":
    sys.exit(main())
