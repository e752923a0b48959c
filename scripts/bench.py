#!/usr/bin/env python3
"""Run the benchmarks; see `scripts/bench.py --help`.

They need LangGraph and its official savers. Unless this Python has them, the script continues in
the environment of `scripts/conformance`, which it creates under build/ on first use.
"""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
REQUIRED_MODULES = ("rocksdict", "langgraph", "psycopg_pool")
READING_OPTIONS = {"--show", "--render"}
"""These only read the saved results, so they need none of those modules."""


def python() -> str:
    """Return a Python that has the required modules."""
    required = ("psutil",) if READING_OPTIONS.intersection(sys.argv) else REQUIRED_MODULES
    if all(map(importlib.util.find_spec, required)):
        return sys.executable
    print("bench: preparing the environment of scripts/conformance", file=sys.stderr)
    command = [sys.executable, str(ROOT / "scripts" / "conformance"), "--python"]
    return subprocess.check_output(command, text=True).splitlines()[-1]


if __name__ == "__main__":
    sources = [str(ROOT / source) for source in ("", "sdk", "cluster", "statehouse")]
    os.environ["PYTHONPATH"] = os.pathsep.join(sources)
    executable = python()
    os.execv(executable, [executable, "-P", "-m", "scripts.bench", *sys.argv[1:]])
