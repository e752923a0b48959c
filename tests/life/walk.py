"""Leads a cluster through its life, step by step, while clients write.

    python -m tests.life.walk --minutes 10 [--seed S] [--folder DIR]

After each step all members serve, know the same members and are level; at the end nothing that was
acknowledged is lost, and nobody was removed but by the operator. The seed repeats the order of the
steps. Exit code 1, and the folder stays: something was found.
"""

from __future__ import annotations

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
from tests.helpers.waiting import eventually
from tests.helpers.workload import Writers, check_history
from tests.life import steps
from tests.life.site import Site

Step = Callable[[Site, Random], None]

WRITERS = 2
WRITES_WITHIN_S = 30.0


def live(folder: Path, walk: Iterator[Step], draw: Random) -> list[str]:
    """Founds a cluster of three and takes each step of the walk; returns what was done."""
    done: list[str] = []
    site = Site(folder)
    try:
        site.found(3)
        with Statehouse(site.endpoints, timeout=60) as client:
            writers = Writers(client, WRITERS, pause_s=0.1)
            writers.start()
            try:
                for step in walk:
                    done.append(step.__name__)
                    before = writers.acknowledged_count
                    step(site, draw)
                    site.settle()
                    eventually(
                        lambda before=before: writers.acknowledged_count > before,
                        timeout_s=WRITES_WITHIN_S,
                        what="a write of a client that was there from the beginning",
                    )
            except BaseException as error:
                error.add_note(f"after {', '.join(done)}")
                raise
            finally:
                writers.stop()
            check_history(client, writers.outcomes)
    finally:
        site.close()
    return done


def at_random(draw: Random, until_s: float) -> Iterator[Step]:
    """Changes of members and trouble in turn, as long as there is time."""
    while time.monotonic() < until_s:
        yield draw.choice(steps.MORE_CHANGES)
        yield draw.choice((*steps.MORE_CHANGES, *steps.TROUBLE))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=2.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--folder", type=Path)
    arguments = parser.parse_args()
    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="statehouse-life-"))
    folder.mkdir(parents=True, exist_ok=True)
    until_s = time.monotonic() + arguments.minutes * 60
    draw = random.Random(arguments.seed)
    print(f"seed {arguments.seed}, in {folder}", flush=True)
    done = live(folder, at_random(random.Random(arguments.seed), until_s), draw)
    (folder / "report.json").write_text(json.dumps({"steps": len(done)}))
    print(f"{len(done)} steps: {', '.join(done)}")
    if arguments.folder is None:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
