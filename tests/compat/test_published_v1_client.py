"""The published v1 Python client works unchanged against a leader and a follower.

The client has the same import name as ours, so it is installed from the package index into its own
environment and driven by v1_client_driver.py.
"""

import fcntl
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from statehouse import Statehouse
from tests.compat import v1_client_driver
from tests.helpers.waiting import eventually

CLIENT = "statehouse==0.1.1"
INSTALL_TIMEOUT_S = 240
DRIVE_TIMEOUT_S = 240

# The first test installs the client and runs all checks.
pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def install(directory: Path) -> Path:
    """The interpreter of an environment with the client; created once and shared by all runs."""
    python = directory / "venv" / "bin" / "python"
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        # `python` is a link to the interpreter of the checkout that ran first, which may be gone.
        if not ((directory / "ready").exists() and python.exists()):
            (directory / "ready").unlink(missing_ok=True)
            for command in (
                [sys.executable, "-m", "venv", "--clear", str(directory / "venv")],
                [str(python), "-m", "pip", "install", "--quiet", CLIENT],
            ):
                subprocess.run(
                    command, check=True, timeout=INSTALL_TIMEOUT_S, capture_output=True, text=True
                )
            (directory / "ready").touch()
    return python


@pytest.fixture(scope="session")
def v1_python() -> Path:
    release = ".".join(map(str, sys.version_info[:3]))
    name = f"{CLIENT.replace('==', '-')}-client-python-{release}-{os.getuid()}"
    try:
        return install(Path(tempfile.gettempdir()) / name)
    except (OSError, subprocess.SubprocessError) as error:
        reason = f"{CLIENT} could not be installed: {error} {getattr(error, 'stderr', '') or ''}"
        if os.environ.get("CI"):
            pytest.fail(reason)
        pytest.skip(reason)


@pytest.fixture(scope="session")
def nodes(cluster) -> dict[str, str]:
    """The client addresses of the leader and of one follower."""
    leader = eventually(cluster.leader, description="a leader")
    follower = next(node for node in cluster.nodes if node.number != leader)
    return {"leader": cluster.node(leader).client_address, "follower": follower.client_address}


@pytest.fixture(scope="session")
def outcomes(v1_python, nodes) -> dict[tuple[str, str], str | None]:
    """The failure, or None, of each check at each role."""
    failures = {}
    for role, other in (("leader", "follower"), ("follower", "leader")):
        prefix = f"v1-{role}-{os.getpid()}"
        result = subprocess.run(
            [v1_python, v1_client_driver.__file__, nodes[role], nodes[other], prefix],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=DRIVE_TIMEOUT_S,
        )
        assert result.returncode == 0, result.stdout
        for line in filter(lambda line: line.startswith("{"), result.stdout.splitlines()):
            output = json.loads(line)
            failures[role, output["check"]] = output["failure"]
    return failures


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("name", v1_client_driver.CHECKS)
def test_the_published_client(outcomes, role, name):
    failure = outcomes[role, name]
    assert failure is None, f"at the {role}: {failure}"


def test_integers_written_by_v1_client_are_integers_in_our_client(cluster, outcomes):
    agent = f"v1-leader-{os.getpid()}-written_value_is_read_back"
    with Statehouse(url=cluster.endpoints) as client:
        value = client.get_state(agent, "k").value
    assert type(value["n"]) is int


def test_v1_client_reads_what_our_client_writes(cluster, v1_python, nodes, agent_id):
    with Statehouse(url=cluster.endpoints) as client, client.begin_transaction() as tx:
        tx.write(agent_id, "k", {"n": 7, "half": 0.5, "list": [1, {"deep": [None]}]})
    script = (
        "import json, sys; from statehouse import Statehouse; from v1_client_driver import plain;"
        "print(json.dumps(plain(Statehouse(sys.argv[1]).get_state(sys.argv[2], 'k').value)))"
    )
    result = subprocess.run(
        [v1_python, "-c", script, nodes["follower"], agent_id],
        cwd=Path(v1_client_driver.__file__).parent,
        capture_output=True,
        text=True,
        timeout=DRIVE_TIMEOUT_S,
    )
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout) == {"n": 7, "half": 0.5, "list": [1, {"deep": [None]}]}
