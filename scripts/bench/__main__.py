"""Runs the benchmarks in the current environment. scripts/bench.py sets one up first."""

import sys

from scripts.bench.cli import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
