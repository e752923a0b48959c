"""The benchmarks; the entry point is scripts/bench.py."""
