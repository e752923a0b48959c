"""Benchmarks Statehouse against other stores; the entry point is scripts/bench.py."""
