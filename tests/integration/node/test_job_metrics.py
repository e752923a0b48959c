"""The jobs that alerts watch report to a node, and runs by hand do not."""

import re
import subprocess
import time
from urllib.request import urlopen

import pytest

from tests.helpers.consensus_cluster import free_addresses
from tests.helpers.machines import Machines

ERASURES = "statehouse_last_erasure_export_timestamp_seconds"
EXPIRY = 'statehouse_last_thread_expiry_timestamp_seconds{thread_namespace="default"}'


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    hosts = Machines(tmp_path_factory.mktemp("machines"))
    (hosts.metrics_address,) = free_addresses(1)
    address = hosts.nodes[0].client_address
    hosts.run(f"statehoused --listen {address} --data data --http-listen {hosts.metrics_address}")
    yield hosts
    hosts.kill(*hosts.pids())


def reported_s(machines, series):
    with urlopen(f"http://{machines.metrics_address}/metrics") as response:
        found = re.search(rf"^{re.escape(series)} (.*)", response.read().decode(), re.MULTILINE)
    return found and float(found[1])


@pytest.mark.slow
def test_only_a_scheduled_expiry_is_reported(machines):
    started_s = time.time()
    machines.run("statehousectl expire --idle 90d --yes")
    machines.run("statehousectl expire --idle 90d --scheduled --dry-run")
    assert reported_s(machines, EXPIRY) is None
    machines.run("statehousectl expire --idle 90d --scheduled --yes")
    assert reported_s(machines, EXPIRY) > started_s


@pytest.mark.slow
def test_only_a_follower_of_erasures_is_reported(machines):
    started_s = time.time()
    machines.run("statehousectl erasures log")
    assert reported_s(machines, ERASURES) == 0
    command = ["statehousectl", "erasures", "--follow", machines.directory / "log"]
    with subprocess.Popen(command, env=machines.environment, stdout=subprocess.PIPE) as follower:
        try:
            assert follower.stdout.readline().startswith(b"exported 0 ")
            with machines.client() as client:
                client.put("thread", "message", "private")
                client.erase("thread", everything=True, reason="request 7")
            # It reports after each export, so the first report precedes this line.
            assert follower.stdout.readline().startswith(b"exported 1 ")
            assert reported_s(machines, ERASURES) > started_s
        finally:
            follower.kill()
