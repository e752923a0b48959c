"""Applies a random sequence of administrative steps to a cluster under write load.

    python -m tests.administration.walk --minutes 10 [--seed S] [--directory DIR]

After each step, all members must serve, agree on the membership and catch up. At the end, no
acknowledged write may be lost. The seed determines the sequence. On failure, exits with 1 and keeps
the directory.
"""

import argparse
import json
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

from statehouse import Statehouse
from tests.administration import steps
from tests.administration.deployment import Deployment
from tests.helpers.waiting import eventually
from tests.helpers.workload import Writers, check_history

Step = Callable[[Deployment, Random], None]

WRITERS = 2
WRITE_TIMEOUT_S = 30.0


def run_steps(directory: Path, walk: Iterator[Step], rng: Random) -> list[str]:
    """Bootstrap three nodes, apply the steps, and return their names."""
    step_names: list[str] = []
    deployment = Deployment(directory)
    try:
        deployment.bootstrap(3)
        with Statehouse(deployment.endpoints, timeout=60) as client:
            writers = Writers(client, WRITERS, pause_s=0.1)
            writers.start()
            try:
                for step in walk:
                    step_names.append(step.__name__)
                    before = writers.acknowledged_count
                    step(deployment, rng)
                    deployment.settle()
                    if alarms := deployment.false_alarms():
                        raise AssertionError(f"false alarms: {alarms}")
                    eventually(
                        lambda before=before: writers.acknowledged_count > before,
                        timeout_s=WRITE_TIMEOUT_S,
                        description="a write by the long-lived client",
                    )
            except BaseException as error:
                error.add_note(f"after {', '.join(step_names)}")
                raise
            finally:
                writers.stop()
            check_history(client, writers.outcomes)
    finally:
        deployment.close()
    return step_names


def random_steps(rng: Random, until_s: float) -> Iterator[Step]:
    """Yield random membership changes and disruptions until the deadline."""
    while time.monotonic() < until_s:
        yield rng.choice(steps.MORE_CHANGES)
        yield rng.choice((*steps.MORE_CHANGES, *steps.DISRUPTIONS))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=2.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--directory", type=Path)
    arguments = parser.parse_args()
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="statehouse-administration-"))
    directory.mkdir(parents=True, exist_ok=True)
    until_s = time.monotonic() + arguments.minutes * 60
    rng = random.Random(arguments.seed)
    print(f"seed {arguments.seed}, in {directory}", flush=True)
    step_names = run_steps(directory, random_steps(random.Random(arguments.seed), until_s), rng)
    (directory / "report.json").write_text(json.dumps({"steps": len(step_names)}))
    print(f"{len(step_names)} steps: {', '.join(step_names)}")
    if arguments.directory is None:
        shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
