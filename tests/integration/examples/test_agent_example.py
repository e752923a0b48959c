"""The example agent survives crashes: it records every step once and reaches its answer."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from statehouse import Statehouse
from tests.helpers.waiting import TIMEOUT_S

AGENT = Path(__file__).resolve().parents[3] / "examples" / "agent_research" / "agent.py"
QUESTION = "How many lines of Python?"


class Example:
    """Runs the agent on a small directory."""

    def __init__(self, cluster, agent_id, tmp_path):
        self.directory = tmp_path / "repository"
        self.directory.mkdir()
        (self.directory / "one.py").write_text("1\n2\n")
        (self.directory / "sub").mkdir()
        (self.directory / "sub" / "two.py").write_text("3\n")
        self.reports = tmp_path / "reports"
        self.environment = {
            **os.environ,
            "STATEHOUSE_URL": cluster.endpoints,
            "AGENT_ID": agent_id,
        }

    def command(self, *arguments):
        paths = ["--directory", str(self.directory), "--reports", str(self.reports)]
        return [sys.executable, str(AGENT), *arguments, *paths]

    def run(self, *arguments, stdin=""):
        return subprocess.run(
            self.command(*arguments),
            env=self.environment,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )

    def killed_after(self, commits, *arguments):
        """Send SIGKILL after `commits` commits; return False if the agent exited first."""
        with subprocess.Popen(
            self.command(*arguments, "--json"),
            env=self.environment,
            stdout=subprocess.PIPE,
            text=True,
        ) as agent:
            for _ in range(commits):
                if not agent.stdout.readline():
                    return False
            agent.send_signal(signal.SIGKILL)
        return True


@pytest.fixture
def example(cluster, agent_id, tmp_path):
    return Example(cluster, agent_id, tmp_path)


def _history(cluster, agent_id):
    with Statehouse(url=cluster.endpoints) as client:
        return list(client.replay(agent_id))


def test_question_is_answered_and_every_step_is_recorded(cluster, agent_id, example):
    result = example.run("ask", QUESTION)
    assert result.returncode == 0, result.stderr
    assert "3 lines in 2 .py files" in result.stdout
    assert "3 lines" in next(example.reports.iterdir()).read_text()
    keys = [
        op.key.split("/")[0] for event in _history(cluster, agent_id) for op in event.operations
    ]
    assert {"session", "tool", "note", "final"} == set(keys)
    replayed = example.run("replay")
    assert "TOOL" in replayed.stdout
    assert "FINAL" in replayed.stdout
    assert "done: false -> true" in replayed.stdout
    assert "n_fields=" not in replayed.stdout


@pytest.mark.slow
def test_every_step_runs_once_when_killed_after_each_commit(cluster, agent_id, example):
    assert example.killed_after(1, "ask", QUESTION)
    # Each run makes at least one commit, or more if the signal arrives late.
    while example.killed_after(1, "resume"):
        pass
    result = example.run("resume")
    assert result.returncode == 0, result.stderr
    assert "3 lines in 2 .py files" in result.stdout
    versions = {}
    for event in _history(cluster, agent_id):
        for op in event.operations:
            versions[op.key] = versions.get(op.key, 0) + 1
            assert op.version == versions[op.key]
    steps = {key: count for key, count in versions.items() if "/step/" in key}
    assert set(steps.values()) == {2}, "each step is decided once and done once"
    results = [key for key in versions if key.split("/")[0] in ("tool", "note", "final")]
    assert len(results) == len(steps)
    assert {versions[key] for key in results} == {1}


@pytest.mark.slow
def test_two_agents_on_one_session_share_the_steps(cluster, agent_id, example):
    assert example.killed_after(1, "ask", QUESTION)
    agents = [
        subprocess.Popen(
            example.command("resume"),
            env=example.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for _ in range(2)
    ]
    results = [(agent.communicate(timeout=TIMEOUT_S), agent.returncode) for agent in agents]
    for (out, err), code in results:
        assert code == 0, err
        assert "3 lines in 2 .py files" in out
    operations = [op for event in _history(cluster, agent_id) for op in event.operations]
    assert {op.version for op in operations if op.key.startswith("tool/")} == {1}


def test_interactive_prompt_accepts_the_same_commands(cluster, agent_id, example):
    result = example.run(stdin=f"ask {QUESTION}\nnonsense\nreset\nresume\nquit\n")
    assert result.returncode == 0
    assert "3 lines in 2 .py files" in result.stdout
    assert "unknown command" in result.stderr
    assert "their history is kept" in result.stdout
    assert "No question has been asked yet" in result.stdout
    with Statehouse(url=cluster.endpoints) as client:
        assert client.list_keys(agent_id) == []
    assert _history(cluster, agent_id)


def test_json_mode_prints_each_commit(cluster, agent_id, example):
    lines = [
        json.loads(line) for line in example.run("ask", QUESTION, "--json").stdout.splitlines()
    ]
    history = _history(cluster, agent_id)
    assert [line["commit_ts"] for line in lines] == [event.commit_ts for event in history]


def test_unreachable_cluster_gives_an_error_without_traceback(example):
    example.environment |= {"STATEHOUSE_URL": "127.0.0.1:1", "STATEHOUSE_TIMEOUT": "1"}
    result = example.run("ask", QUESTION)
    assert result.returncode == 1
    assert result.stderr.startswith("agent: ")
    assert "Traceback" not in result.stderr
