"""Runs the unreleased delta channel conformance tests from LangGraph's repository."""

import asyncio
import subprocess
import tarfile
from importlib import import_module

import pytest
from langgraph.checkpoint.conformance import spec
from langgraph.checkpoint.memory import InMemorySaver
from statehouse.integrations.langgraph import StatehouseSaver

REPOSITORY = "https://github.com/langchain-ai/langgraph"
COMMIT = "f09cfe8ff"
DIRECTORY = "libs/checkpoint-conformance/langgraph/checkpoint/conformance/spec"
SUITE = f"delta channel tests from LangGraph's repository at {COMMIT}"
TEST_COUNT = 8


@pytest.fixture
def run_suite(tmp_path, monkeypatch):
    """The function that runs the added tests on a saver."""
    clone, archive = tmp_path / "clone", tmp_path / "spec.tar"
    subprocess.run(["git", "clone", "-q", "--no-checkout", REPOSITORY, clone], check=True)
    command = ["git", "-C", clone, "archive", "-o", archive, f"{COMMIT}:{DIRECTORY}"]
    subprocess.run(command, check=True)
    with tarfile.open(archive) as files:
        files.extractall(tmp_path / "spec", filter="data")
    monkeypatch.setattr(spec, "__path__", [*spec.__path__, str(tmp_path / "spec")])
    module = import_module(f"{spec.__name__}.test_delta_channel_history")
    return module.run_delta_channel_history_tests


def test_delta_channels_are_kept(run_suite, url, report_conformance):
    async def run():
        async with StatehouseSaver(url, namespace="delta-channels") as saver:
            return await run_suite(saver), await run_suite(InMemorySaver())

    (passed, failed, failures), official = asyncio.run(run())
    report_conformance("langgraph", SUITE, passed=passed, failed=failed)
    report_conformance(
        "langgraph", SUITE, "`InMemorySaver`", passed=official[0], failed=official[1]
    )
    assert (passed, failed) == (TEST_COUNT, 0), failures
