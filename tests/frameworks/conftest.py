"""What the tests of frameworks share. They run in an environment of scripts/conformance."""

import json
import multiprocessing
import os
import sys
from importlib.metadata import version
from uuid import uuid4

import pytest
from statehouse.testing import LocalCluster


@pytest.fixture
def url(statehouse_server):
    """The node that all these tests share; each takes a namespace of its own."""
    return statehouse_server.url


@pytest.fixture
def on_page(record_property):
    """Puts what a test found on docs/conformance.md.

    on_page(package, tests, store="Statehouse", passed=, failed=, lacks=); without the counts the
    test itself is one that passed or failed. Equal lines are added up.
    """

    def record(package, tests, store="Statehouse", **results):
        line = {"framework": f"{package} {version(package)}", "tests": tests, "store": store}
        record_property("on_page", json.dumps(line | results))

    return record


@pytest.fixture
def commands(tmp_path, monkeypatch):
    """Lets a shell find `python` and `statehousectl`, as where the frameworks are installed."""
    folder = tmp_path / "commands"
    folder.mkdir()
    for name, options in (("python", ""), ("statehousectl", "-m statehouse.cli")):
        (folder / name).write_text(f'#!/bin/sh\nexec {sys.executable} {options} "$@"\n')
        (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)


@pytest.fixture(scope="session")
def cluster():
    """Three nodes for tests that start again what they kill."""
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def said():
    """What each first program returns, by the name of its framework."""
    # Only there are all frameworks imported.
    from tests.frameworks.quickstarts import ANSWERS, QUICKSTARTS

    in_langgraph = ["Where is water?", "I look.", "North.", "How far?", "I look.", "Two days."]
    return {name: list(ANSWERS.values()) for name in QUICKSTARTS} | {
        "langgraph": in_langgraph,
        "claude-agent-sdk": ["m: WHERE IS WATER?", "m: HOW FAR?"],
        "pydantic-ai-slim": ["Where is water?", "North.", "How far?", "Two days."],
        "anthropic": ["Water: north"],
    }


@pytest.fixture
def start(tmp_path):
    """Runs a first program to its end; returns its exit code, and what it said.

    Each in a process of its own, made from one that has imported all frameworks already, and with
    no file that another one has left.
    """
    from tests.frameworks.quickstarts import run

    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(["tests.frameworks.quickstarts"])

    def start(name, url, namespace, *options):
        settings = {"STATEHOUSE_URL": url, "STATEHOUSE_NAMESPACE": namespace}
        results = processes.SimpleQueue()
        settings |= {"HOME": str(tmp_path), "CLAUDE_CONFIG_DIR": str(tmp_path / str(uuid4()))}
        process = processes.Process(target=run, args=(name, settings, results, *options))
        process.start()
        process.join()
        return process.exitcode, None if results.empty() else results.get()

    return start
