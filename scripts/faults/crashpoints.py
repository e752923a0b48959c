#!/usr/bin/env python3
"""Kill nodes at chosen system calls, and check their state after they restart.

    scripts/faults/crashpoints.py [--points 30 | --all] [--seed S] [--directory DIR]

A crash point is the Nth time that a thread makes a call such as fdatasync, rename or write. The
last line is a summary. Exit status: 0 if there was no violation; 1 if there was, and the printed
directory has the data and logs; 2 if a prerequisite is missing.
"""

import argparse
import json
import random
import shutil
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from scripts.arguments import nonempty_path  # noqa: E402
from scripts.environment import use_project_environment  # noqa: E402

use_project_environment()

from tests.crashpoints import points  # noqa: E402
from tests.crashpoints.run import run  # noqa: E402

EXIT_CANNOT_RUN = 2
MISSED_SHARE_MAX = 0.2


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--points", type=int, default=30, help="number of crash points to try")
    parser.add_argument(
        "--all", action="store_true", help="try every point in every role (takes hours)"
    )
    parser.add_argument("--seed", type=int, help="default: random")
    parser.add_argument("--points-min", type=int, default=1, help="fail if fewer points are hit")
    parser.add_argument(
        "--directory", type=nonempty_path, help="keep all artifacts here, even on success"
    )
    return parser


def main() -> int:
    arguments = _parser().parse_args()
    if reason := points.missing():
        print(f"crashpoints: cannot run here: {reason}", file=sys.stderr)
        return EXIT_CANNOT_RUN
    seed = random.randrange(1 << 32) if arguments.seed is None else arguments.seed
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="crashpoints-"))
    directory = directory.resolve()
    outcome = run(directory, seed, None if arguments.all else arguments.points)
    attempts = outcome.points + len(outcome.missed)
    if outcome.points < arguments.points_min:
        outcome.violations.append(f"insufficient coverage: {outcome.points} points were hit")
    if len(outcome.missed) > attempts * MISSED_SHARE_MAX:
        outcome.violations.append(f"insufficient coverage: missed {', '.join(outcome.missed)}")
    (directory / "report.json").write_text(json.dumps(outcome.to_dict(), indent=1))
    for violation in outcome.violations:
        print(f"VIOLATION: {violation}")
    if outcome.violations:
        selection = "--all" if arguments.all else f"--points {arguments.points}"
        print(f"reproduce: scripts/faults/crashpoints.py {selection} --seed {seed}")
        print(f"artifacts: {directory}")
    elif arguments.directory is None:
        shutil.rmtree(directory)
    roles = ", ".join(f"{count} {role}" for role, count in outcome.points_by_role.items())
    summary = f"{outcome.points} points ({roles}), {len(outcome.missed)} missed"
    print(
        f"crashpoints: seed {seed}, {summary}, recovered within {outcome.reopened_s_max:g} s, "
        f"{len(outcome.violations)} violations"
    )
    return 1 if outcome.violations else 0


if __name__ == "__main__":
    sys.exit(main())
