"""The guide for containers works with Docker and Compose."""

from pathlib import Path

import pytest

from statehouse import __version__
from tests.deploy.lab import docker
from tests.deploy.lab.hosts import Host
from tests.deploy.lab.sandbox import LOGS
from tests.deploy.lab.shell import Shell, guide

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600), pytest.mark.xdist_group("hosts")]

COMPOSE = "docker compose -f deploy/compose.yaml"
APPLICATION = """
import sys
from urllib.request import Request, urlopen
service, token = sys.argv[1:]
url = f"http://{service}:8600/v1/default/agents/list"
assert urlopen(Request(url, b"{}", {"Authorization": f"Bearer {token}"})).status == 200
"""


@pytest.fixture(scope="module")
def host():
    """A developer's machine, with Docker, the image and statehousectl."""
    with Host("docker") as host:
        docker.build_image(host)
        host.run("python3 -m venv /usr/local; /usr/local/bin/pip install /usr/src/statehouse/sdk")
        yield host


@pytest.fixture
def shell(host, request):
    """A shell on that machine, in a new clone."""
    clone = Path("/root", request.node.originalname)
    host.run(f"cp -a /usr/src/statehouse {clone}")
    shell = Shell(clone, LOGS / "docker.log", host=host.name)
    yield shell
    shell.run("for id in $(docker ps -aq); do docker logs -n 30 $id; docker rm --force $id; done")


def call_from_another_container(service: str, token: str) -> str:
    container = f"docker run --rm --network deploy_default statehouse:{__version__}"
    return f"{container} python -c '{APPLICATION}' {service} {token}"


def test_development_container(shell, host):
    shell.run(
        guide("**For development without Python**"),
        "curl -f localhost:8600/v1/default/langgraph/checkpoints/get"
        """ -H "Authorization: Bearer $STATEHOUSE_SERVE_TOKEN" -d '{"thread_id": "t"}'""",
        'curl -fL -b "" -o page "localhost:8600/?token=$STATEHOUSE_SERVE_TOKEN"',
        call_from_another_container("one-node", "$STATEHOUSE_SERVE_TOKEN"),
        f"{COMPOSE} --profile one-node down",
    )
    assert host.run("docker ps --quiet") == ""


def test_single_node(shell):
    shell.run(guide("**A single node** generates"))
    shell.run("docker stop statehouse")
    assert shell.run("docker inspect --format '{{.State.ExitCode}}' statehouse") == "0\n"


def test_three_nodes_and_a_restore(shell):
    are_healthy = (
        f"for name in n3 gateway console; do until {COMPOSE} ps $name | grep '(healthy)'; do"
        " sleep 2; done; done"
    )
    read_as_ada = (
        'curl -f localhost:8600/v1/default/state/get -H "Authorization: Bearer $token"'
        """ -d '{"agent_id": "scout", "key": "goal"}' | grep '"value":42'"""
    )
    shell.run(
        guide("**Three nodes on one host**"),
        r"""token=$(sed -n 's/^token = "\(.*\)"/\1/p' ada.toml)""",
        are_healthy,
        f"{COMPOSE} exec n2 statehousectl put scout goal 42",
        read_as_ada,
        call_from_another_container("gateway", "$token"),
        f"{COMPOSE} restart backup",
        f"until {COMPOSE} logs backup | grep 'is intact'; do sleep 2; done",
        "rm compose.backup; statehousectl backup compose.backup",
        guide("**Restore** that backup"),
        "statehousectl cluster members | grep n3",
        are_healthy,
        read_as_ada,
    )
