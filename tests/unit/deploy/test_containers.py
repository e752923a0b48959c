"""What ships for containers: a node takes its settings, and has the certificates that it needs."""

from __future__ import annotations

import re
import shlex
from dataclasses import fields, replace
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner
from statehouse.cli.main import cli
from statehouse_server import cli as commands
from statehouse_server import config

DEPLOY = Path(__file__).parents[3] / "deploy"
CLIENT_VARIABLES = {"STATEHOUSE_CREDENTIALS"}


@pytest.fixture(scope="module")
def image() -> dict[str, str]:
    """What the image sets."""
    dockerfile = (DEPLOY / "Dockerfile").read_text()
    return dict(re.findall(r"(STATEHOUSE_\w+)=(\S+)", dockerfile))


@pytest.fixture(scope="module")
def compose() -> list[dict[str, str]]:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    del services["secure"]
    assert all(name == one["environment"]["STATEHOUSE_NAME"] for name, one in services.items())
    return [service["environment"] for service in services.values()]


@pytest.fixture(scope="module")
def stateful_set():
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return {document["kind"]: document for document in documents}["StatefulSet"]["spec"]


@pytest.fixture
def secure(tmp_path, monkeypatch):
    """The files that the command in a text makes; it ends with its line, or the next if told."""
    monkeypatch.chdir(tmp_path)

    def secure(file: str) -> Path:
        text = (DEPLOY / file).read_text().replace("\\\n#", "")
        command = re.search(r"statehousectl (secure init .*)", text)[1]
        assert CliRunner().invoke(cli, shlex.split(command)).exit_code == 0
        return tmp_path / "secure"

    return secure


@pytest.fixture(scope="module")
def kubernetes(stateful_set) -> list[dict[str, str]]:
    """The environment of each pod, with the references resolved as the kubelet does."""
    variables = stateful_set["template"]["spec"]["containers"][0]["env"]
    pods = []
    for number in range(stateful_set["replicas"]):
        environment: dict[str, str] = {}
        for variable in variables:
            value = variable.get("value", f"statehouse-{number}")
            for name, known in environment.items():
                value = value.replace(f"$({name})", known)
            environment[variable["name"]] = value
        pods.append(environment)
    return pods


@pytest.mark.parametrize("where", ["compose", "kubernetes"])
def test_three_nodes_take_their_settings_and_name_each_other(where, image, request):
    nodes = [image | environment for environment in request.getfixturevalue(where)]
    known = {field.metadata["variable"] for field in fields(config.NodeConfig)} | CLIENT_VARIABLES
    assert {name for node in nodes for name in node} <= known
    settings = [config.load({}, node, None).config for node in nodes]
    assert len(settings) == 3
    for node in settings:
        assert set(node.peers) == {other.name for other in settings}
        host = node.peers[node.name].rpartition(":")[0]
        assert node.advertise == f"{host}:50051"


@pytest.mark.parametrize("where", ["compose", "kubernetes"])
def test_the_command_in_the_file_makes_the_certificates_of_its_nodes(
    where, image, request, secure, stateful_set
):
    made = secure(f"{where}.yaml")
    for node in request.getfixturevalue(where):
        settings = config.load({}, image | node, None).config
        assert Path(settings.secure).name == settings.name
        commands.certificates(replace(settings, secure=str(made / settings.name)))
    volumes = {volume["name"]: volume for volume in stateful_set["template"]["spec"]["volumes"]}
    mounted = {
        item["path"]
        for source in volumes["secure"]["projected"]["sources"]
        for item in source["secret"].get("items", ())
    }
    files = ("ca.crt", "node.crt", "node.key")
    assert mounted == {f"statehouse-{number}/{file}" for number in range(3) for file in files}


def test_no_probe_ends_a_node_that_waits_for_others(stateful_set, kubernetes):
    container = stateful_set["template"]["spec"]["containers"][0]
    assert "livenessProbe" not in container
    probe = container["readinessProbe"]["httpGet"]
    assert (probe["path"], probe["scheme"]) == ("/readyz", "HTTPS")
    assert kubernetes[0]["STATEHOUSE_HTTP_LISTEN"] == f"0.0.0.0:{probe['port']}"
