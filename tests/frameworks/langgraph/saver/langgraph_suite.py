"""Runs LangGraph's checkpointer conformance suite on a saver."""

import asyncio
from importlib.metadata import version

from langgraph.checkpoint.conformance import checkpointer_test, validate

SUITE = f"langgraph-checkpoint-conformance {version('langgraph-checkpoint-conformance')}"


def results_of(make):
    """Count the passed and failed tests and the missing capabilities of `make`'s savers."""
    report = asyncio.run(validate(checkpointer_test(name="saver")(make)))
    results = report.to_dict()["results"]
    failures = [failure for result in results.values() for failure in result["failures"]]
    unsupported = [name for name, result in results.items() if not result["detected"]]
    passed = sum(result["tests_passed"] for result in results.values())
    return {"passed": passed, "failed": len(failures), "lacks": unsupported}, failures
