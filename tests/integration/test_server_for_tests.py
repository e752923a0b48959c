"""What users test their agents with: `statehouse.testing.Server` and the fixture `statehouse`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from statehouse.testing import ClusterError, Server, processes, server

from tests.helpers.waiting import eventually

STARTS_ONE = """
import os
from statehouse.testing import Server
with Server() as server:
    print(server.url, server._process.pid, flush=True)
    input()
"""

TESTS = """
import pytest
from statehouse import Statehouse

@pytest.mark.parametrize("number", range(4))
def test_nothing_is_there_but_what_the_test_wrote(statehouse, number):
    assert statehouse.list_agents() == []
    with Statehouse() as agents_own:
        agents_own.put("agent", "number", number)
    assert statehouse.get("agent", "number") == number
"""


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """The folder for temporary files, of this test only."""
    folder = tmp_path / "temporary"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


def test_two_servers_share_nothing_and_leave_nothing(temporary):
    with Server() as one, Server() as other, one.client() as client, other.client() as stranger:
        assert one.url != other.url
        client.put("agent", "key", "value")
        assert client.get("agent", "key") == "value"
        assert stranger.list_agents() == []
        assert len(list(temporary.iterdir())) == 2
    assert not processes.listens(one.url)
    assert list(temporary.iterdir()) == []


def test_a_server_ends_with_its_parent_though_that_is_killed(temporary):
    command = [sys.executable, "-c", STARTS_ONE]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        url, pid = parent.stdout.readline().split()
        assert processes.listens(url)
        parent.send_signal(signal.SIGKILL)
    eventually(lambda: list(temporary.iterdir()) == [], what="the data is removed")
    eventually(lambda: has_ended(pid), what="the node ends")


def has_ended(pid):
    """Whether the process is gone, or waits only for somebody to ask how it ended."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


def test_a_server_starts_beside_files_that_are_named_as_its_modules(tmp_path, monkeypatch):
    (tmp_path / "click.py").write_text("raise SystemExit('this is a file of the agent')")
    monkeypatch.chdir(tmp_path)
    with Server() as server, server.client() as client:
        assert client.health() == "ok"


def test_a_server_that_cannot_start_says_why(monkeypatch):
    monkeypatch.setattr(server, "DAEMON", (sys.executable, "-c", "print('no room for a node')"))
    with pytest.raises(ClusterError, match="the node ended; it says:\nno room for a node"):
        Server().start()


def test_each_test_has_a_fresh_namespace_also_under_xdist(tmp_path):
    (tmp_path / "test_agent.py").write_text(TESTS)
    # By its module: then it is there though the environment was installed before the plugin was.
    plugin = ["-p", "no:statehouse", "-p", "statehouse.testing.plugin"]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugin, "-n", "2", "-W", "error", str(tmp_path)],
        cwd=tmp_path,
        env=environment | {"STATEHOUSE_CREDENTIALS": "for a real cluster"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert "4 passed" in done.stdout, done.stdout + done.stderr
