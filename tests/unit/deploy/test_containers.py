"""Nodes accept the settings in the Compose and Kubernetes files, and get valid certificates."""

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
    """The environment variables that the Dockerfile sets."""
    dockerfile = (DEPLOY / "Dockerfile").read_text()
    return dict(re.findall(r"(STATEHOUSE_\w+)=(\S+)", dockerfile))


@pytest.fixture(scope="module")
def compose() -> list[dict[str, str]]:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    del services["certs"]
    assert all(
        name == service["environment"]["STATEHOUSE_NAME"] for name, service in services.items()
    )
    return [service["environment"] for service in services.values()]


@pytest.fixture(scope="module")
def stateful_set():
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return {document["kind"]: document for document in documents}["StatefulSet"]["spec"]


@pytest.fixture
def create_certs(tmp_path, monkeypatch):
    """A function that runs the certificate command found in a file, and returns its output path."""
    monkeypatch.chdir(tmp_path)

    def create_certs(file: str) -> Path:
        text = (DEPLOY / file).read_text().replace("\\\n#", "")
        command = re.search(r"statehousectl (cert init .*)", text)[1]
        assert CliRunner().invoke(cli, shlex.split(command)).exit_code == 0
        return tmp_path / "certs"

    return create_certs


@pytest.fixture(scope="module")
def kubernetes(stateful_set) -> list[dict[str, str]]:
    """The environment of each pod, with the references resolved as the kubelet does."""
    variables = stateful_set["template"]["spec"]["containers"][0]["env"]
    pods = []
    for number in range(stateful_set["replicas"]):
        environment: dict[str, str] = {}
        for variable in variables:
            value = variable.get("value", f"statehouse-{number}")
            for name, earlier_value in environment.items():
                value = value.replace(f"$({name})", earlier_value)
            environment[variable["name"]] = value
        pods.append(environment)
    return pods


@pytest.mark.parametrize("platform", ["compose", "kubernetes"])
def test_settings_describe_a_three_node_cluster(platform, image, request):
    nodes = [image | environment for environment in request.getfixturevalue(platform)]
    known = {field.metadata["variable"] for field in fields(config.NodeConfig)} | CLIENT_VARIABLES
    assert {name for node in nodes for name in node} <= known
    settings = [config.load({}, node, None).config for node in nodes]
    assert len(settings) == 3
    for node in settings:
        assert set(node.peers) == {other.name for other in settings}
        host = node.peers[node.name].rpartition(":")[0]
        assert node.advertise == f"{host}:50051"


@pytest.mark.parametrize("platform", ["compose", "kubernetes"])
def test_documented_command_creates_the_node_certificates(
    platform, image, request, create_certs, stateful_set
):
    directory = create_certs(f"{platform}.yaml")
    for node in request.getfixturevalue(platform):
        settings = config.load({}, image | node, None).config
        assert Path(settings.certs_dir).name == settings.name
        commands.certificates(replace(settings, certs_dir=str(directory / settings.name)))
    volumes = {volume["name"]: volume for volume in stateful_set["template"]["spec"]["volumes"]}
    mounted = {
        entry["path"]
        for source in volumes["certs"]["projected"]["sources"]
        for entry in source["secret"].get("items", ())
    }
    files = ("ca.crt", "node.crt", "node.key")
    assert mounted == {f"statehouse-{number}/{file}" for number in range(3) for file in files}


def test_probes_do_not_restart_a_node_waiting_for_quorum(stateful_set, kubernetes):
    container = stateful_set["template"]["spec"]["containers"][0]
    assert "livenessProbe" not in container
    probe = container["readinessProbe"]["httpGet"]
    assert (probe["path"], probe["scheme"]) == ("/readyz", "HTTPS")
    assert kubernetes[0]["STATEHOUSE_HTTP_LISTEN"] == f"0.0.0.0:{probe['port']}"
