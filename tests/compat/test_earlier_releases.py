"""Data directories of earlier releases open, and hold what they held."""

from __future__ import annotations

import json
import subprocess
import tarfile
from pathlib import Path

import pytest
from statehouse.testing.processes import FREE_PORTS, PEER_PORT_OFFSET

from statehouse import Statehouse
from tests.helpers.daemon import DAEMON, running
from tests.helpers.machines import Machines

DATA = Path(__file__).resolve().parents[1] / "data"


@pytest.mark.parametrize("release", ["0.1.0"])
def test_a_node_of_an_earlier_release_starts_with_all_it_had(release, tmp_path):
    with tarfile.open(DATA / release / "node.tar.gz") as packed:
        packed.extractall(tmp_path, filter="data")
    expected = json.loads((DATA / release / "expected.json").read_text())
    command = [*DAEMON, "--name", "n1", "--listen", "127.0.0.1:0", "--data", str(tmp_path / "data")]
    for start in ("first", "second"):
        with running(command, tmp_path / start) as (_, address), Statehouse(address) as client:
            assert {agent: client.list_keys(agent) for agent in client.list_agents()} == expected[
                "keys"
            ]
            for agent, versions in expected["state"].items():
                records = client.snapshot(agent).records
                assert {key: record.version for key, record in records.items()} == versions
            commit_ts, chain_hash = expected["head"]
            kept = next(
                iter(client.replay(start_ts=commit_ts, end_ts=commit_ts, namespace="other"))
            )
            assert kept.hash.hex() == chain_hash
            assert list(client.verify(address=address))[-1].ok
            with client.begin_transaction(namespace="new") as tx:
                tx.write("a", start, start)


def test_what_is_left_of_a_cluster_of_an_earlier_release_can_be_recovered(tmp_path):
    # It looks for the packed node where that was. No node of another test may listen there.
    assert FREE_PORTS.stop + PEER_PORT_OFFSET < 28_771
    with tarfile.open(DATA / "0.1.0" / "node.tar.gz") as packed:
        packed.extractall(tmp_path, filter="data")
    expected = json.loads((DATA / "0.1.0" / "expected.json").read_text())
    recover = [*DAEMON, "recover", "--from", str(tmp_path / "data")]
    looked = subprocess.run(recover, capture_output=True, text=True, check=True)
    assert f"last commit:  {expected['head'][0]} of " in looked.stdout
    node = ["--name", "n1", "--data", str(tmp_path / "new")]
    subprocess.run([*recover, "--new-cluster", *node], check=True)
    command = [*DAEMON, "--listen", "127.0.0.1:0", *node]
    with running(command, tmp_path / "log") as (_, address), Statehouse(address) as client:
        assert client.list_keys("scout") == expected["keys"]["scout"]


def test_the_page_for_operators_leads_to_this_release(tmp_path):
    with tarfile.open(DATA / "0.1.0" / "node.tar.gz") as packed:
        packed.extractall(tmp_path, filter="data")
    machine = Machines(tmp_path, size=1)
    address = machine.nodes[0].client_address
    machine.replacements |= {
        "/opt/statehouse/bin/pip install": "true",
        "<checkout or wheel>": "",
        "/var/lib/statehouse/": "",
        "systemctl start statehoused": f"statehoused --name n1 --listen {address} --data data",
    }
    try:
        # The last one asks the members where they listened when the data was packed.
        machine.run_section("Upgrades", slice(2, 4))
        with machine.client() as client:
            assert all(step.ok for step in client.verify(address=address))
    finally:
        machine.kill(*machine.pids())
    assert (tmp_path / "data-0.1.0").is_dir()
