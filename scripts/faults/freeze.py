#!/usr/bin/env python3
"""Run a command while periodically freezing it, to imitate stalls of a busy or virtual machine.

    sudo scripts/faults/freeze.py [--seed S] [--every-s 5] [--longest-s 2.5] COMMAND...

The cgroup freezer pauses and resumes all of the command's processes together, while clocks keep
running. A test that fails under it depends on timing. Exits with the command's status.
"""

import argparse
import os
import random
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path


def _hierarchy() -> Path:
    """Return the mount point of the cgroup v2 hierarchy."""
    for mount in Path("/proc/mounts").read_text().splitlines():
        _, mount_point, kind, *_ = mount.split()
        if kind == "cgroup2":
            return Path(mount_point)
    sys.exit("freeze: cgroup v2 is not mounted")


def _run(group: Path, arguments: argparse.Namespace) -> int:
    rng, count = random.Random(arguments.seed), 0
    freezer, members = group / "cgroup.freeze", group / "cgroup.procs"
    # Writing 0 moves the writer, here the child just before exec, into the cgroup.
    process = subprocess.Popen(arguments.command, preexec_fn=lambda: _write(members, "0"))
    try:
        while True:
            with suppress(subprocess.TimeoutExpired):
                code = process.wait(rng.uniform(0.5, 1.5) * arguments.every_s)
                print(f"freeze: froze the command {count} times", file=sys.stderr)
                return code
            _write(freezer, "1")
            time.sleep(rng.uniform(0.5, 1.0) * arguments.longest_s)
            _write(freezer, "0")
            count += 1
    finally:
        _write(freezer, "0")


def _write(file: Path, text: str) -> None:
    file.write_text(text)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--every-s", type=float, default=5.0)
    parser.add_argument("--longest-s", type=float, default=2.5)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    if not arguments.command:
        parser.error("a command is required")
    group = _hierarchy() / f"freeze-{os.getpid()}"
    try:
        group.mkdir()
    except OSError as error:
        sys.exit(f"freeze: {error}: run it as root")
    try:
        return _run(group, arguments)
    finally:
        # This fails if the command left processes running.
        with suppress(OSError):
            group.rmdir()


if __name__ == "__main__":
    sys.exit(main())
