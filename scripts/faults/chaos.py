#!/usr/bin/env python3
"""Inject faults into a real cluster under load, and check every response that it gave.

    scripts/faults/chaos.py --minutes 2 [--seed S] [--nodes 3] [--rate 400] [--only KIND ...]
                            [--balancer] [--transport {fast-path,grpc}] [--mixed-with CHECKOUT]

The seed determines the fault schedule. Needs root, because the nodes run in temporary network
namespaces. The last line is a summary. Exit status: 0 if there was no violation; 1 if there was,
and the printed directory has the history, logs and data; 2 if a prerequisite is missing.
"""

import argparse
import json
import random
import shlex
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from scripts.arguments import nonempty_path  # noqa: E402
from scripts.environment import use_project_environment  # noqa: E402

use_project_environment()

from tests.chaos import sandbox  # noqa: E402
from tests.helpers import haproxy  # noqa: E402
from tests.simulation.mutants import MUTANTS  # noqa: E402

EXIT_CANNOT_RUN = 2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=2.0, help="how long to inject faults")
    parser.add_argument("--seed", type=int, help="default: random")
    parser.add_argument("--nodes", type=int, default=3, choices=(3, 5))
    parser.add_argument("--rate", type=float, default=400.0, help="maximum operations per second")
    parser.add_argument("--only", action="append", default=[], metavar="KIND", help="fault kind")
    parser.add_argument(
        "--faults-min",
        type=int,
        default=1,
        help="fail if fewer faults are injected; a slow run may take up to twice as long",
    )
    parser.add_argument(
        "--operations-min", type=int, default=100, help="fail if fewer operations complete"
    )
    parser.add_argument(
        "--mutant",
        default="",
        choices=["", *MUTANTS],
        metavar="NAME",
        help="disable a safety check in the nodes; see scripts/simulate.py --list-mutants",
    )
    parser.add_argument("--balancer", action="store_true", help="route all clients through HAProxy")
    parser.add_argument(
        "--transport",
        default="fast-path",
        choices=("fast-path", "grpc"),
        help="what carries commits and short reads; fast-path still falls back to gRPC",
    )
    parser.add_argument(
        "--mixed-with",
        type=nonempty_path,
        metavar="CHECKOUT",
        help="the nodes with even numbers run the code of this checkout, such as an older release",
    )
    parser.add_argument(
        "--directory", type=nonempty_path, help="keep all artifacts here, even on success"
    )
    return parser


def _report(directory: Path) -> dict[str, Any]:
    """Load the run's report. A missing report counts as a violation."""
    try:
        report: dict[str, Any] = json.loads((directory / "report.json").read_text())
    except FileNotFoundError:
        return {"violations": ["the run aborted before its history was checked"]}
    return report


def _violations(report: dict[str, Any], arguments: argparse.Namespace) -> list[str]:
    violations = [str(violation) for violation in report["violations"]]
    for counter in ("faults", "operations"):
        count, minimum = report.get(counter, 0), getattr(arguments, f"{counter}_min")
        if count < minimum:
            violations.append(
                f"insufficient coverage: {count} {counter}, at least {minimum} required"
            )
    return violations


def main() -> int:
    arguments = _parser().parse_args()
    if reason := sandbox.missing() or (arguments.balancer and haproxy.missing()):
        print(f"chaos: cannot run here: {reason}", file=sys.stderr)
        return EXIT_CANNOT_RUN
    seed = random.randrange(1 << 32) if arguments.seed is None else arguments.seed
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="chaos-"))
    directory = directory.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    options = ["--minutes", f"{arguments.minutes:g}", "--seed", str(seed)]
    options += ["--nodes", str(arguments.nodes), "--rate", f"{arguments.rate:g}"]
    options += ["--faults-min", str(arguments.faults_min)]
    options += ["--operations-min", str(arguments.operations_min)]
    options += ["--mutant", arguments.mutant, "--transport", arguments.transport]
    options += ["--balancer"] if arguments.balancer else []
    if arguments.mixed_with:
        options += ["--mixed-with", str(arguments.mixed_with.resolve(strict=True))]
    options += [word for kind in arguments.only for word in ("--only", kind)]
    sandbox.run_inside("tests.chaos.run", ["--directory", str(directory), *options])
    report = _report(directory)
    violations = _violations(report, arguments)
    for violation in violations:
        print(f"VIOLATION: {violation}")
    if violations:
        print(f"reproduce: scripts/faults/chaos.py {shlex.join(options)}")
        print(f"artifacts: {directory}")
    verdict = f"{len(violations)} violations" if violations else "0 violations"
    kinds = len(report.get("faults_by_kind", {}))
    print(
        f"chaos: seed {seed}, {arguments.nodes} nodes, {report.get('faults', 0)} faults of "
        f"{kinds} kinds, {report.get('operations', 0)} operations, {verdict}"
    )
    if not violations and arguments.directory is None:
        shutil.rmtree(directory)
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
