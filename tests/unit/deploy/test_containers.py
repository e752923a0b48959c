"""Nodes accept the settings in the Compose and Kubernetes files, and get valid certificates."""

import re
import shlex
import subprocess
from dataclasses import fields, replace
from pathlib import Path

import psutil
import pytest
import yaml
from click.testing import CliRunner
from statehouse.cli.main import cli
from statehouse_server import cli as commands
from statehouse_server import config

from tests.helpers.consensus_cluster import free_addresses
from tests.helpers.machines import Machines, section

DEPLOY = Path(__file__).parents[3] / "deploy"
CLIENT_VARIABLES = {"STATEHOUSE_CREDENTIALS", "NAMESPACE"}
DOMAIN = "statehouse.default.svc.cluster.local"


def manifest(file: str, kind: str):
    documents = yaml.safe_load_all((DEPLOY / file).read_text())
    return next(document for document in documents if document["kind"] == kind)["spec"]


def environment_of(container, pod: str) -> dict[str, str]:
    """Resolve the references in a container's variables as the kubelet does."""
    pod_fields = {"metadata.name": pod, "metadata.namespace": "default"}
    environment: dict[str, str] = {}
    for variable in container["env"]:
        value = variable.get("value") or pod_fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        for name, resolved in environment.items():
            value = value.replace(f"$({name})", resolved)
        environment[variable["name"]] = value
    return environment


@pytest.fixture(scope="module")
def installation() -> tuple[str, str]:
    """The arguments of `statehousectl` and the list of peers in the Kubernetes guide."""
    script = section("Kubernetes")[0].code.partition("\n\n")[0]
    script = f'statehousectl() {{ echo "$@"; }}\n{script}\necho "$peers"'
    command, peers = subprocess.check_output(["bash", "-ec", script], text=True).splitlines()
    return command, peers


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
    return manifest("kubernetes.yaml", "StatefulSet")


@pytest.fixture
def create_certs(tmp_path, monkeypatch, installation):
    """A function that runs the certificate command found in a file, and returns its output path."""
    monkeypatch.chdir(tmp_path)

    def create_certs(file: str) -> Path:
        match = re.search(r"statehousectl (cert init .*)", (DEPLOY / file).read_text())
        command = match[1] if match else installation[0]
        assert CliRunner().invoke(cli, shlex.split(command)).exit_code == 0
        return tmp_path / "certs"

    return create_certs


@pytest.fixture(scope="module")
def kubernetes(stateful_set, installation) -> list[dict[str, str]]:
    """The environment of each pod while the cluster is bootstrapped."""
    container = stateful_set["template"]["spec"]["containers"][0]
    return [
        {"STATEHOUSE_PEERS": installation[1]} | environment_of(container, f"statehouse-{number}")
        for number in range(stateful_set["replicas"])
    ]


@pytest.mark.parametrize("platform", ["compose", "kubernetes"])
def test_settings_describe_a_three_node_cluster(platform, image, request):
    nodes = [image | environment for environment in request.getfixturevalue(platform)]
    known_variables = {
        field.metadata["variable"] for field in fields(config.NodeConfig)
    } | CLIENT_VARIABLES
    assert {name for node in nodes for name in node} <= known_variables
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
        settings = replace(settings, certs_dir=str(directory / settings.name))
        commands.certificates(settings)
        # Published ports and port-forwards.
        commands.certificates(replace(settings, advertise="localhost:50051"))
    volumes = {volume["name"]: volume for volume in stateful_set["template"]["spec"]["volumes"]}
    mounted = {
        entry["path"]
        for source in volumes["certs"]["projected"]["sources"]
        for entry in source["secret"]["items"]
    }
    files = ("ca.crt", "node.crt", "node.key")
    assert mounted == {f"statehouse-{number}/{file}" for number in range(3) for file in files}


def test_probes_do_not_restart_a_node_waiting_for_quorum(stateful_set, kubernetes):
    container = stateful_set["template"]["spec"]["containers"][0]
    assert "livenessProbe" not in container
    probe = container["readinessProbe"]["httpGet"]
    assert (probe["path"], probe["scheme"]) == ("/readyz", "HTTPS")
    assert kubernetes[0]["STATEHOUSE_HTTP_LISTEN"] == f"0.0.0.0:{probe['port']}"


@pytest.fixture(scope="module")
def restore_job():
    return manifest("kubernetes-restore.yaml", "Job")["template"]["spec"]["containers"][0]


def test_restored_and_joining_pods_advertise_their_full_names(image, kubernetes, restore_job):
    joining = kubernetes[0] | {"STATEHOUSE_JOIN": "1"}
    del joining["STATEHOUSE_PEERS"]
    for environment in (joining, environment_of(restore_job, "statehouse-restore")):
        settings = config.load({}, image | environment, None).config
        assert settings.advertise == f"statehouse-0.{DOMAIN}:50051"
        assert settings.advertised_peer_address == f"statehouse-0.{DOMAIN}:51051"


@pytest.mark.slow
def test_replace_a_volume_back_up_and_restore(tmp_path, create_certs, kubernetes, restore_job):
    """Each pod is a process on localhost, with its own ports in place of its own host name."""
    certs, machines = create_certs("kubernetes.yaml"), Machines(tmp_path)
    ports = iter(free_addresses(6))
    local_addresses = {
        f"statehouse-{number}.{DOMAIN}:{port}": next(ports).replace("127.0.0.1", "localhost")
        for number in range(3)
        for port in (50051, 51051)
    }

    def localized(text):
        return re.sub(r"statehouse-\d\.[\w.]+:\d+", lambda match: local_addresses[match[0]], text)

    def variables(pod, volume):
        name = pod["STATEHOUSE_NAME"]
        pod = pod | {
            "STATEHOUSE_ADDR": pod["STATEHOUSE_ADVERTISE"],
            "STATEHOUSE_PEER_LISTEN": f"{name}.{DOMAIN}:51051",
            "STATEHOUSE_DATA_DIR": f"{volume}-{name}",
            "STATEHOUSE_CERTS_DIR": certs / name,
        }
        pod.pop("STATEHOUSE_HTTP_LISTEN", None)
        return localized(" ".join(f"{name}={value}" for name, value in pod.items()))

    def start(pods, volume):
        start_commands = [
            f"{variables(pod, volume)} statehoused --log-level=info & " for pod in pods
        ]
        machines.run("".join(start_commands) + "wait")

    def ctl(command):
        machines.run(localized(f"statehousectl {command}"))

    machines.environment |= {
        "STATEHOUSE_URL": localized(f"statehouse-0.{DOMAIN}:50051"),
        "STATEHOUSE_CREDENTIALS": str(certs / "admin.toml"),
        "BACKUP_PREFIX": str(tmp_path),
    }
    joining = [pod | {"STATEHOUSE_JOIN": "1"} for pod in kubernetes]
    for pod in joining:
        del pod["STATEHOUSE_PEERS"]
    try:
        start(kubernetes, "first")
        ctl("cluster init")
        ctl("put scout goal 42")
        lost_pids = (pid for pid in machines.pids() if pod_name(pid) == "statehouse-2")
        machines.kill(*lost_pids)
        ctl("cluster remove statehouse-2")
        start(joining[2:], "replaced")
        ctl(f"cluster add statehouse-2.{DOMAIN}:51051")

        job = manifest("kubernetes-backup.yaml", "CronJob")["jobTemplate"]["spec"]
        machines.run(shlex.join(job["template"]["spec"]["containers"][0]["command"]))
        machines.kill(*machines.pids())

        (backup,) = tmp_path.glob("*.backup")
        restore = " ".join(restore_job["command"]).replace("NAME", backup.stem)
        restore = restore.replace("$(BACKUP_PREFIX)", str(tmp_path))
        pod = environment_of(restore_job, "statehouse-restore")
        machines.run(f"{variables(pod, 'restored')} {restore}")
        start(joining, "restored")
        for number in (1, 2):
            ctl(f"cluster add statehouse-{number}.{DOMAIN}:51051")
        ctl("verify")
        ctl("get scout goal | grep 42")
    finally:
        machines.kill(*machines.pids())


@pytest.mark.slow
def test_restore_into_a_new_compose_project(tmp_path, create_certs, compose):
    """Each container is a process on localhost, with its own ports in place of its host name."""
    certs, machines = create_certs("compose.yaml"), Machines(tmp_path)
    ports = iter(free_addresses(6))
    local_addresses = {
        f"n{number}:{port}": next(ports).replace("127.0.0.1", "localhost")
        for number in (1, 2, 3)
        for port in (50051, 51051)
    }

    def run(command):
        machines.run(re.sub(r"\bn\d:\d+", lambda match: local_addresses[match[0]], command))

    def variables(service):
        name = service["STATEHOUSE_NAME"]
        service = service | {
            "STATEHOUSE_JOIN": "1",
            "STATEHOUSE_ADDR": service["STATEHOUSE_ADVERTISE"],
            "STATEHOUSE_PEER_LISTEN": f"{name}:51051",
            "STATEHOUSE_DATA_DIR": name,
            "STATEHOUSE_CERTS_DIR": certs / name,
        }
        del service["STATEHOUSE_PEERS"]
        return " ".join(f"{name}={value}" for name, value in service.items())

    guide = section("Containers")[-1].code
    try:
        machines.run(f"statehoused --listen {machines.nodes[0].client_address} --data old")
        machines.run("statehousectl put scout goal 42 && statehousectl backup compose.backup")
        machines.kill(*machines.pids())

        machines.environment |= {
            "STATEHOUSE_URL": local_addresses["n1:50051"],
            "STATEHOUSE_CREDENTIALS": str(certs / "admin.toml"),
        }
        run(f"{variables(compose[0])} {re.search(r'statehoused restore .*', guide)[0]}")
        start_commands = [
            f"{variables(service)} statehoused --log-level=info & " for service in compose
        ]
        run("".join(start_commands) + "wait")
        for command in re.findall(r"^statehousectl .*", guide, re.MULTILINE):
            run(command)
        run("statehousectl get scout goal | grep 42")
        run("statehousectl cluster status | grep n3")
    finally:
        machines.kill(*machines.pids())


def pod_name(pid: int) -> str:
    return psutil.Process(pid).environ()["STATEHOUSE_NAME"]
