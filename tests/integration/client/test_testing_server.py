"""The test utilities for users: `statehouse.testing.Server` and the `statehouse` fixture."""

import os
import signal
import subprocess
import sys

import psutil
import pytest
from statehouse.testing import ClusterError, Server, processes, server

from tests.helpers.waiting import eventually

SERVER_SCRIPT = """
import os
from statehouse.testing import Server
with Server() as server:
    print(server.url, server._process.pid, flush=True)
    input()
"""

USER_TEST_MODULE = """
import pytest
import psutil
from statehouse import Statehouse

@pytest.mark.parametrize("number", range(4))
def test_namespace_starts_empty(statehouse, number):
    assert statehouse.list_agents() == []
    with Statehouse() as agent_client:
        agent_client.put("agent", "number", number)
    assert statehouse.get("agent", "number") == number
"""


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    """A private TMPDIR for this test."""
    directory = tmp_path / "temporary"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory


def test_servers_are_isolated_and_clean_up(temporary):
    with (
        Server() as first,
        Server() as second,
        first.client() as client,
        second.client() as other_client,
    ):
        assert first.url != second.url
        client.put("agent", "key", "value")
        assert client.get("agent", "key") == "value"
        assert other_client.list_agents() == []
        assert len(list(temporary.iterdir())) == 2
    assert not processes.is_listening(first.url)
    assert list(temporary.iterdir()) == []


def test_server_exits_when_its_parent_is_killed(temporary):
    command = [sys.executable, "-c", SERVER_SCRIPT]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        url, pid = parent.stdout.readline().split()
        assert processes.is_listening(url)
        parent.send_signal(signal.SIGKILL)
    eventually(lambda: list(temporary.iterdir()) == [], description="the data is removed")
    eventually(lambda: has_exited(pid), description="the node exits")


def has_exited(pid):
    """Return whether the process is gone or a zombie."""
    try:
        return psutil.Process(int(pid)).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.cold_start
def test_files_in_the_working_directory_do_not_shadow_the_servers_modules(tmp_path, monkeypatch):
    (tmp_path / "click.py").write_text("raise SystemExit('this is a file of the agent')")
    monkeypatch.chdir(tmp_path)
    with Server() as server, server.client() as client:
        assert client.health() == "ok"


def test_startup_failure_includes_the_servers_output(monkeypatch):
    monkeypatch.setattr(server, "DAEMON", (sys.executable, "-c", "print('disk full')"))
    with pytest.raises(ClusterError, match="the node exited; log:\ndisk full"):
        Server().start()


@pytest.mark.slow
def test_each_test_has_a_fresh_namespace_also_under_xdist(tmp_path):
    (tmp_path / "test_agent.py").write_text(USER_TEST_MODULE)
    # Load the plugin by module name, so that the test does not depend on its entry point.
    plugin = ["-p", "no:statehouse", "-p", "statehouse.testing.plugin"]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *plugin, "-n", "2", "-W", "error", str(tmp_path)],
        cwd=tmp_path,
        env=environment | {"STATEHOUSE_CREDENTIALS": "for a real cluster"},
        capture_output=True,
        text=True,
    )
    assert "4 passed" in result.stdout, result.stdout + result.stderr


SHARED_CLIENT_MODULE = """
import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from statehouse import AsyncStatehouse, Statehouse

client, async_client = Statehouse(), AsyncStatehouse()

@pytest.fixture(autouse=True)
def elsewhere(monkeypatch, tmp_path):
    monkeypatch.setenv("STATEHOUSE_URL", str(tmp_path / "unused"))

def test_blocking(statehouse):
    client.put("policy", "limit", 1)

def test_asyncio(statehouse):
    asyncio.run(async_client.put("policy", "limit", 2))

def test_in_a_thread_that_nobody_asks(statehouse):
    with ThreadPoolExecutor() as pool:
        pool.submit(client.put, "policy", "limit", 3)

def test_with_its_own_client(statehouse):
    with Statehouse() as own:
        own.put("policy", "limit", 4)

def test_without_the_fixture():
    client.put("policy", "other", 5)
"""


def test_a_call_to_the_real_database_fails_a_test_that_has_the_fixture(tmp_path):
    (tmp_path / "test_agent.py").write_text(SHARED_CLIENT_MODULE)
    environment = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    with Server() as real, real.client() as client:
        output = subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "statehouse.testing.plugin", str(tmp_path)],
            cwd=tmp_path,
            env=environment | {"STATEHOUSE_URL": real.url},
            capture_output=True,
            text=True,
        ).stdout
        assert client.list_keys("policy") == ["other"]
    assert "2 failed, 3 passed, 1 error" in output, output
    assert f"called the real database {real.url}" in output
