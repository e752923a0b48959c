"""The node on a simulated macOS, and the CLI and console on a simulated Windows."""

import json
import os
import shlex
import subprocess
import sys
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path

import pytest
import yaml

from statehouse import Statehouse
from tests.helpers.platforms import python_path
from tests.helpers.waiting import TIMEOUT_S

pytestmark = pytest.mark.linux

ROOT = Path(__file__).parents[3]
TEXT = "café ← 水 🙂"

FAILOVER_SCRIPT = """
from statehouse.testing import LocalCluster

with LocalCluster() as cluster, cluster.client(timeout=60) as client:
    client.increment("a", "count")
    cluster.kill(int(client.cluster.status().leader_name.removeprefix("n")))
    client.increment("a", "count")
    print(client.get("a", "count", verified=True))
"""

REOPEN_SCRIPT = """
import asyncio
from statehouse import AsyncStatehouse, Statehouse

async def read():
    async with AsyncStatehouse("./data") as client:
        return await client.get("a", "k")

with Statehouse("./data") as client:
    client.put("a", "k", 1)
print(asyncio.run(read()))
"""


@pytest.fixture
def python(tmp_path):
    """Run Python on a simulated system, and return the completed process."""

    def run(system, *arguments, check=True):
        result = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": python_path(system)},
            capture_output=True,
        )
        assert not check or result.returncode == 0, result.stderr.decode()
        return result

    return run


@pytest.mark.slow
def test_macos_cluster_survives_the_loss_of_its_leader(python):
    assert python("macos", "-c", FAILOVER_SCRIPT).stdout == b"2\n"


def test_macos_directory_is_written_and_reopened(python):
    assert python("macos", "-c", REOPEN_SCRIPT).stdout == b"1\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("-m", "statehouse_server", "--help"),
        ("-c", "from statehouse.testing import Server; Server().start()"),
        ("-m", "statehouse.cli", "--url", "./data", "put", "a", "k", "1"),
    ],
    ids=["statehoused", "Server", "embedded"],
)
def test_windows_node_error_suggests_an_alternative(python, arguments):
    result = python("windows", *arguments, check=False)
    assert result.returncode == 1
    assert b"run it in WSL or in a container" in result.stderr.splitlines()[-1]


@pytest.mark.slow
def test_windows_command_line(python, cluster, agent_id, tmp_path):
    def ctl(*arguments):
        command = ("-m", "statehouse.cli", "--url", cluster.endpoints, *arguments)
        return python("windows", *command).stdout

    ctl("put", agent_id, "k", json.dumps(TEXT))
    assert b"backup" in ctl("--help-all")
    assert rb"\u6c34" in ctl("get", agent_id, "k")
    assert json.loads(ctl("-o", "json", "get", agent_id, "k"))["value"] == TEXT
    ctl("dump", agent_id, "-o", "dump.json")
    assert json.loads((tmp_path / "dump.json").read_bytes()) == json.loads(ctl("dump", agent_id))
    ctl("backup", "full.tar")
    ctl("backup", "verify", "full.tar")
    ctl("cert", "init", "n1=10.0.0.1")


@pytest.mark.slow
def test_windows_console(cluster, agent_id):
    with Statehouse(cluster.endpoints) as client:
        client.put(agent_id, "k", TEXT)
    options = ("--url", cluster.endpoints, "console", "--listen", "127.0.0.1:0")
    with subprocess.Popen(
        [sys.executable, "-m", "statehouse.cli", *options],
        env=os.environ | {"PYTHONPATH": python_path("windows")},
        stdout=subprocess.PIPE,
        text=True,
    ) as console:
        try:
            url = next(word for line in console.stdout for word in line.split() if "token=" in word)
            browser = urllib.request.build_opener(
                urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(CookieJar())
            )
            with browser.open(url, timeout=TIMEOUT_S) as page:
                assert b"Statehouse" in page.read()
        finally:
            console.kill()


@pytest.mark.slow
def test_windows_job_of_the_workflow(tmp_path):
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["windows"]
    (command,) = [step["run"] for step in job["steps"] if "-m pytest" in step.get("run", "")]
    # Other packages' plugins would take the simulation for the real system.
    plugins = "-p", "pytest_timeout", "-p", "statehouse.testing.plugin", "-p", "no:cacheprovider"
    # pyproject.toml passes options to these.
    plugins += "-p", "xdist", "-p", "hypothesispytest", "-p", "anyio"
    result = subprocess.run(
        [sys.executable, *shlex.split(command)[1:], *plugins, "-q", f"--basetemp={tmp_path}"],
        cwd=ROOT,
        env=os.environ
        | {"PYTHONPATH": python_path("windows"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
    )
    assert result.returncode == 0, (result.stdout + result.stderr).decode("cp1252")
