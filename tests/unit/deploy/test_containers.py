"""Properties of the Compose and Kubernetes files that can be checked without running them."""

import re
from dataclasses import fields
from pathlib import Path

import yaml
from statehouse_server.config import NodeConfig

from statehouse import __version__

DEPLOY = Path(__file__).parents[3] / "deploy"


def stateful_set():
    documents = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    return next(document for document in documents if document["kind"] == "StatefulSet")["spec"]


def find_all(pattern: str, *globs: str) -> set[str]:
    files = [file for glob in globs for file in DEPLOY.glob(glob)]
    return {match for file in files for match in re.findall(pattern, file.read_text())}


def test_no_variable_is_misspelled():
    known = {field.metadata["variable"] for field in fields(NodeConfig)}
    used = find_all(r"STATEHOUSE_[A-Z_]+", "Dockerfile", "*.yaml", "systemd/*")
    assert used - known == {
        f"STATEHOUSE_{name}" for name in ("CA", "CREDENTIALS", "SERVE_TOKEN", "URL")
    }


def test_all_manifests_use_the_image_of_this_release():
    assert find_all(r"image: (\S+)", "kubernetes*.yaml") == {f"statehouse:{__version__}"}


def test_rollout_stops_no_pod_by_itself():
    assert stateful_set()["updateStrategy"] == {"type": "OnDelete"}


def test_probes_do_not_restart_a_node_waiting_for_quorum():
    (container,) = stateful_set()["template"]["spec"]["containers"]
    assert "livenessProbe" not in container


def test_pods_are_spread_over_hosts_and_zones():
    template = stateful_set()["template"]
    affinity = template["spec"]["affinity"]["podAntiAffinity"]
    rules = affinity["requiredDuringSchedulingIgnoredDuringExecution"]
    rules += template["spec"]["topologySpreadConstraints"]
    assert {rule["topologyKey"]: rule["labelSelector"]["matchLabels"] for rule in rules} == {
        "kubernetes.io/hostname": template["metadata"]["labels"],
        "topology.kubernetes.io/zone": template["metadata"]["labels"],
    }


def test_nodes_restart_after_a_clean_exit():
    """A node exits with 0 when its host shuts down."""
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert {services[name]["restart"] for name in ("n1", "n2", "n3")} == {"unless-stopped"}
    assert find_all(r"(?m)^Restart=(.*)", "systemd/statehoused.service") == {"always"}


def test_thread_expiry_ships_disabled():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    assert services["expire"]["profiles"] == ["expire"]
    assert yaml.safe_load((DEPLOY / "kubernetes-expire.yaml").read_text())["spec"]["suspend"]


def test_compose_publishes_only_on_loopback():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    hosts = {port.split(":")[0] for service in services for port in service.get("ports", ())}
    assert hosts == {"127.0.0.1"}


def test_compose_rotates_every_log():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    assert {service["logging"]["driver"] for service in services} == {"local"}


def test_no_volume_ties_the_backups_to_a_host():
    assert not find_all("claimName|hostPath", "kubernetes-backup.yaml", "kubernetes-erasures.yaml")
