"""Fourth tutorial: the store agrees with the tool's own log, whichever process fails."""

import json
import runpy
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

import pytest
from statehouse.testing import LocalCluster

from statehouse import conversations
from tests.helpers import markdown
from tests.helpers.waiting import TIMEOUT_S, eventually

HERE = Path(__file__).resolve().parent
PAGE = HERE.parents[1] / "docs/tutorials/4-team.md"
PRICE, ATTEMPTS_MAX, RETRY_DELAY_S = 10, 3, 2


class Team:
    """The tutorial's files, with a tool that logs its calls."""

    def __init__(self, directory):
        markdown.save(markdown.snippets(PAGE.name, PAGE.read_text("utf-8")), directory)
        shutil.copy(HERE / "logging_tool.py", directory / "tool.py")
        (directory / "calls.log").touch()
        tasks = runpy.run_path(str(directory / "tasks.py"))
        self.submit, self.approve = tasks["submit"], tasks["approve"]
        self.directory = directory
        self.workers = {}

    def start(self, count):
        for _ in range(count):
            command = [sys.executable, "worker.py", f"worker-{len(self.workers)}"]
            worker = subprocess.Popen(command, cwd=self.directory)
            self.workers[worker.pid] = worker

    def exit_codes(self):
        return sorted(worker.wait(TIMEOUT_S) for worker in self.workers.values())

    def calls(self):
        by_task = defaultdict(list)
        *complete_lines, _ = (self.directory / "calls.log").read_text().split("\n")
        for call in map(json.loads, complete_lines):
            by_task[call["task"]].append(call)
        return by_task


@pytest.fixture
def team(tmp_path, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", agent_id)
    team = Team(tmp_path)
    yield team
    for worker in team.workers.values():
        worker.kill()
        worker.wait()


@pytest.fixture
def own_cluster(tmp_path, monkeypatch):
    cluster = LocalCluster(tmp_path / "nodes", nodes=3, base_port=0)
    try:
        cluster.start()
        monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
        yield cluster
    finally:
        cluster.stop()


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_team_survives_a_killed_worker_a_stopped_one_and_a_leader_kill(own_cluster, team, agent_id):
    behaviors = {f"task/{number}": "answer" for number in range(40)}
    behaviors |= {name: name for name in ("kill", "stop", "limit", "refuse")}
    with own_cluster.client(namespace=agent_id) as client:
        client.put("team", "budget", 1000)
        for task, behavior in behaviors.items():
            team.submit(client, task, f"{behavior} {task}")
        for task in ("approved", "unapproved"):
            team.submit(client, task, f"answer {task}", needs_approval=True)
        team.start(4)
        eventually(lambda: len(team.calls()) >= 5, description="the first calls")
        own_cluster.kill(eventually(own_cluster.leader))
        eventually(lambda: not client.list_keys("queue"))
        stopped_call = team.calls()["stop"][0]
        team.workers[stopped_call["pid"]].send_signal(signal.SIGCONT)
        for person in ("grace", "ada"):
            team.approve(client, "approved", person)
        team.start(1)
        assert team.exit_codes() == [-signal.SIGKILL, 0, 0, 0, 0]

        calls = team.calls()
        statuses = dict.fromkeys([*behaviors, "approved"], "done")
        statuses |= {"refuse": "failed", "unapproved": "waiting"}
        assert {task: client.get(task, "status") for task in calls} == statuses
        board = {row.key: (row.value, row.version) for row in client.scan_prefix("board", "")}
        done = [task for task, status in statuses.items() if status == "done"]
        assert board == {task: (calls[task][-1]["receipt"], 1) for task in done}
        assert stopped_call["receipt"] in unrecorded_receipts(client, "stop")
        assert calls["limit"][1]["time"] - calls["limit"][0]["time"] >= RETRY_DELAY_S
        assert len({attempts[0]["key"] for attempts in calls.values()}) == len(calls)
        for task, attempts in calls.items():
            assert len(attempts) <= ATTEMPTS_MAX
            assert len({call["key"] for call in attempts}) == 1
            if task not in ("kill", "limit", "refuse"):  # Every call returned a receipt.
                extra = {call["receipt"] for call in attempts[:-1]}
                assert unrecorded_receipts(client, task) == extra
        # The kill came during a call, so every payment bought one.
        assert client.get("team", "budget") == 1000 - PRICE * sum(map(len, calls.values()))
        assert "claim expired" in "\n".join(map(str, client.replay("kill")))
        assert client.list_keys("queue") == []


def unrecorded_receipts(client, task):
    return {row.value for row in client.scan_prefix(task, "inbox/unrecorded/")}


def test_racing_workers_spend_the_budget_and_no_more(cluster, team, agent_id, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    tasks = [f"task/{number}" for number in range(12)]
    with cluster.client(namespace=agent_id) as client:
        client.put("team", "budget", 7 * PRICE + 5)
        for task in tasks:
            team.submit(client, task, f"answer {task}")
        team.start(3)
        assert team.exit_codes() == [0, 0, 0]
        assert sum(map(len, team.calls().values())) == 7
        assert client.get("team", "budget") == 5
        assert {client.get(task, "status") for task in tasks} == {"done", "failed"}


def test_a_report_names_the_source_it_used_despite_a_later_correction(
    cluster, team, agent_id, monkeypatch
):
    monkeypatch.setenv("STATEHOUSE_URL", cluster.endpoints)
    with cluster.client(namespace=agent_id) as client:
        client.put("team", "budget", PRICE)
        client.put("board", "zurich", "9000 units")
        team.submit(client, "report", "answer report", sources=["zurich"], needs_approval=True)
        team.start(1)
        assert team.exit_codes() == [0]
        client.put("board", "zurich", "900 units")
        team.approve(client, "report", "grace")
        team.start(1)
        assert team.exit_codes() == [0, 0]
        assert len(team.calls()["report"]) == 1
        for version, expected in ((1, ["report"]), (2, [])):
            readers = conversations.impact(client, "board", "zurich", version=version).readers
            assert [reader.agent_id for reader in readers] == expected
