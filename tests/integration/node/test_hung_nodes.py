"""A hung node keeps its connections open, yet status, the log and the alert rules all notice it.

The nodes are frozen with SIGSTOP, and nothing is written meanwhile.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from statehouse.testing import LocalCluster

from tests.helpers import forking
from tests.helpers.prerequisites import skip_if
from tests.helpers.waiting import eventually

pytestmark = [pytest.mark.extended, pytest.mark.linux]

MONITORING_DIR = Path(__file__).resolve().parents[3] / "deploy" / "monitoring"
OUTAGES = "Statehouse(Down|NoLeader|QuorumAtRisk|MemberDown|LinkDown|Node.*|ReplicationLag)"


@dataclass
class Observation:
    """What an operator sees. `metrics` has None for a node that does not answer a scrape."""

    problems: list[dict]
    metrics: dict[str, str | None]
    logs: dict[str, str]


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


def restart_with(cluster, node, *options):
    peers = ",".join(f"{peer.name}={peer.peer_address}" for peer in cluster.nodes)
    cluster.stop_node(node.number)
    node.start(["--peers", peers, "--parent-pid", str(os.getpid()), *options])
    cluster.wait(lambda reports: all(report.serving for report in reports))


def scrape(address):
    try:
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=3) as page:
            return page.read().decode()
    except TimeoutError:
        return None


def observe(cluster, http):
    command = [sys.executable, "-m", "statehouse.cli", "--url", cluster.endpoints, "-o", "json"]
    status = forking.run([*command, "cluster", "status"], capture_output=True)
    return Observation(
        json.loads(status.stdout)["problems"],
        {name: scrape(address) for name, address in http.items()},
        {node.name: node.log.read_text() for node in cluster.nodes},
    )


@pytest.fixture(scope="module")
def seen():
    """The observations of each stage, by its name. n1 leads at first."""
    with LocalCluster(nodes=3) as cluster, ExitStack() as stack:
        http = {node.name: free_address() for node in cluster.nodes}
        for node in cluster.nodes:
            restart_with(cluster, node, "--http-listen", http[node.name])
        with cluster.client() as client:
            client.cluster.transfer_leadership("n1")

        def wait_for(name, sample):
            eventually(lambda: f"\n{sample}\n" in (scrape(http[name]) or ""), description=sample)

        def freeze(number):
            cluster.node(number).signal(signal.SIGSTOP)
            stack.callback(cluster.node(number).signal, signal.SIGCONT)

        def wait_until_ready():
            for name in http:
                wait_for(name, "statehouse_ready 1.0")

        wait_until_ready()
        stages = {"healthy": observe(cluster, http)}
        freeze(2)
        wait_for("n1", "statehouse_voters_connected 2.0")
        stages["follower"] = observe(cluster, http)
        freeze(1)
        wait_for("n3", "statehouse_has_leader 0.0")
        eventually(lambda: "The leader is silent" in cluster.node(3).log.read_text())
        stages["majority"] = observe(cluster, http)
        stack.close()
        cluster.wait(lambda reports: all(report.serving for report in reports))
        wait_until_ready()
        stages["resumed"] = observe(cluster, http)
    return stages


def summaries(observation):
    return [problem["summary"] for problem in observation.problems]


@pytest.mark.parametrize("stage", ["healthy", "resumed"])
def test_status_has_no_problem_while_nothing_hangs(seen, stage):
    assert seen[stage].problems == []


def test_a_hung_follower_counts_against_the_quorum(seen):
    assert summaries(seen["follower"]) == ["n2 is unreachable", "quorum at risk"]


def test_status_blames_the_hung_majority_and_not_the_survivor(seen):
    assert summaries(seen["majority"]) == ["n1 is unreachable", "n2 is unreachable", "no leader"]


def test_only_a_silent_leader_is_logged(seen):
    assert not any("is silent" in log for log in seen["follower"].logs.values())
    assert seen["majority"].logs["n3"].count("no other has been elected leader=n1") == 1


def test_status_warns_of_a_member_that_would_delay_replacing_a_hung_leader(fresh_cluster):
    cluster = fresh_cluster()
    restart_with(cluster, cluster.node(3), "--election-timeout", "1")
    eventually(lambda: observe(cluster, {}).problems == [])
    restart_with(cluster, cluster.node(3), "--election-timeout", "30")
    expected = ["the members differ in election_timeout_s"]
    eventually(lambda: summaries(observe(cluster, {})) == expected)


def input_series(metrics):
    """The series that Prometheus would store if each node answered like this for ten minutes."""
    for name, text in metrics.items():
        target = f'job="a",instance="{name}"'
        yield {"series": f"up{{{target}}}", "values": f"{int(text is not None)}x10"}
        for line in (text or "").splitlines():
            if line.startswith("statehouse_"):
                series, _, value = line.rpartition(" ")
                metric, _, labels = series.removesuffix("}").partition("{")
                yield {"series": f"{metric}{{{target},{labels}}}", "values": f"{float(value):f}x10"}


def assert_promtool_passes(file):
    skip_if("" if shutil.which("promtool") else "promtool, of Prometheus, is not installed")
    environment = os.environ | {"GOGC": "800"}  # Its heap is small, so it would collect often.
    command = ["promtool", "test", "rules", file]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.parametrize(
    ("stage", "counts"),
    [
        ("healthy", {}),
        ("follower", {"StatehouseNodeUnresponsive": 1, "StatehouseQuorumAtRisk": 1}),
        ("majority", {"StatehouseNodeUnresponsive": 2, "StatehouseNoLeader": 1}),
        ("resumed", {}),
    ],
)
def test_the_rules_fire_on_what_the_nodes_exported(seen, stage, counts, tmp_path):
    firing = {
        "expr": f'count by (alertname) (ALERTS{{alertstate="firing",alertname=~"{OUTAGES}"}})',
        "eval_time": "6m",
        "exp_samples": [
            {"labels": f'{{alertname="{name}"}}', "value": count} for name, count in counts.items()
        ],
    }
    series = list(input_series(seen[stage].metrics))
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [firing]}
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [f"{MONITORING_DIR}/alerts.yml"], "tests": [test]}))
    assert_promtool_passes(file)


@pytest.mark.parametrize("name", ["alerts_test.yml", "expiry_alerts_test.yml"])
def test_the_rules_pass_their_own_tests(name):
    assert_promtool_passes(MONITORING_DIR / name)
