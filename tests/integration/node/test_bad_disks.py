"""Corrupt and full disks: the affected node reports the problem and the cluster stays available.

Corruption detection itself is covered by the unit tests of the journal and the database.
"""

import contextlib
import os
import shutil
import sys
import time
from pathlib import Path

import pytest
from click.testing import CliRunner
from statehouse.cli.main import cli
from statehouse.errors import MembershipError

from statehouse import OutcomeUnknownError, Statehouse, TransactionAbortedError
from tests.helpers import markdown, members
from tests.helpers.corruption import corrupt_largest_table, flip_bit
from tests.helpers.machines import section
from tests.helpers.small_disk import fill, small_disk_node
from tests.helpers.waiting import TIMEOUT_S, eventually
from tests.integration.node.full_disks import is_rejected_as_full, write_values

MIB = 1024 * 1024


@pytest.mark.slow
def test_member_with_corrupt_files_refuses_to_start(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    member = cluster.node(3)
    with Statehouse(cluster.endpoints) as client:
        values = write_values(client, agent_id)
        cluster.stop_node(3)
        for pattern in ("journal/*", "state/current.json", "state/*/MANIFEST-*", "identity.json"):
            log_offset = len(member.log.read_text())
            corrupted_file, content = flip_a_byte(member.data, pattern)
            cluster.spawn(3)
            eventually(lambda: member.pid() is None, description=f"exit on {pattern}")
            message = member.log.read_text()[log_offset:].partition("statehoused: ")[2]
            assert str(corrupted_file) in message or str(corrupted_file.parent) in message
            assert "remove this member" in message or "Replace this member" in message
            assert corrupted_file.read_bytes() == content, "the corruption was silently repaired"
            flip_a_byte(member.data, pattern)
        assert {r.key: r.value for r in client.scan_prefix(agent_id, "")} == values
        client.transact(lambda tx: tx.write(agent_id, "after", 1))
        cluster.restart(3)


def test_leader_that_reads_corrupt_data_stays_up_and_another_node_responds(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    with Statehouse(cluster.endpoints) as client:
        values = write_values(client, agent_id)
        cluster.stop_node(3)
        flip_a_byte(cluster.node(3).data, "state/*/*.sst")
        cluster.restart(3)
        members.transfer_leadership(client, "n3")
        assert {r.key: r.value for r in client.scan_prefix(agent_id, "")} == values
        status = client.cluster.status(cluster.node(3).client_address)
        assert (status.role, "is corrupt" in status.corruption) == ("follower", True)
        assert "remove this member" in cluster.node(3).log.read_text()


@pytest.mark.slow
def test_new_member_does_not_inherit_a_corrupt_table(fresh_cluster, agent_id):
    cluster = fresh_cluster(nodes=2)
    with Statehouse(cluster.endpoints) as client:
        values = write_values(client, agent_id)
        members.transfer_leadership(client, "n1")
        list(client.cluster.stream_backup(cluster.node(1).client_address, ()))  # Flushes.
        table = corrupt_largest_table(cluster.node(1).data / "state")
        cluster.spawn(3)  # The leader waits for it to listen.
        address = cluster.node(3).peer_address
        with pytest.raises(MembershipError, match=f"leader must be replaced.*{table.name} is corr"):
            list(client.cluster.add_member(address))
        assert "A database file is corrupt" in cluster.node(1).log.read_text()
        eventually(lambda: client.cluster.status().leader_name == "n2")
        members.add(client, address)
        members.transfer_leadership(client, "n3")
        assert {r.key: r.value for r in client.scan_prefix(agent_id, "")} == values


def test_member_with_a_corrupt_manifest_is_avoided_and_never_called_healthy(
    fresh_cluster, agent_id, tmp_path
):
    cluster = fresh_cluster(nodes=2)

    def ctl(*arguments):
        result = CliRunner().invoke(cli, ["--url", cluster.endpoints, *arguments])
        return result.exit_code, result.output

    with Statehouse(cluster.endpoints) as client:
        write_values(client, agent_id)
        members.transfer_leadership(client, "n1")
    (manifest,) = (cluster.node(2).data / "state").rglob("MANIFEST-*")
    flip_bit(manifest, 10)
    problem = f"{manifest.name} is corrupt"

    code, output = ctl("backup", str(tmp_path / "backup"))
    assert (code, f"on n2, {problem}" in output, "from n1" in output) == (0, True, True), output
    for command in (["cluster", "status"], ["verify"], ["cluster", "can-stop", "n1"]):
        code, output = ctl(*command)
        assert (code, problem in output) == (1, True), output


def flip_a_byte(data, pattern):
    """Flip the middle byte of the largest matching file; return its path and new content."""
    corrupted_file = max(data.glob(pattern), key=lambda path: path.stat().st_size)
    content = bytearray(corrupted_file.read_bytes())
    content[len(content) // 2] ^= 0xFF
    corrupted_file.write_bytes(content)
    return corrupted_file, content


def test_full_disk_rejects_writes_serves_reads_and_recovers(tmp_path, agent_id):
    with (
        small_disk_node(tmp_path, mib=160) as (address, disk),
        Statehouse(address, timeout=TIMEOUT_S) as client,
    ):
        client.transact(lambda tx: tx.write(agent_id, "k", 1))
        owner = f"{agent_id}-owner"
        # First go below the reserve, so that the node notices, then fill the disk completely.
        with client.claim(owner, ttl=4) as claim:
            fill(disk / "filler", shutil.disk_usage(disk).free - 48 * MIB)
            eventually(lambda: is_rejected_as_full(client, agent_id))
            noticed_s = time.monotonic()
            eventually(lambda: claim.renewed_s > noticed_s + claim.ttl)
        eventually(lambda: not client.leases.list(owner))
        fill(disk / "more", 160 * MIB)
        version = client.get_state(agent_id, "k").version
        eventually(lambda: is_rejected_as_full(client, agent_id))
        assert client.get_state(agent_id, "k").version == version
        assert len(list(client.replay(agent_id))) == version
        assert client.health() == "ok"
        for filler in ("filler", "more"):
            (disk / filler).unlink()
        write_when_possible(client, agent_id)
        assert client.get_state(agent_id, "k").version == version + 1


@pytest.mark.slow
def test_full_disk_guide(tmp_path):
    first, *others = section("Recovering from a full disk")
    with (
        small_disk_node(tmp_path, mib=128) as (address, disk),
        Statehouse(address, timeout=TIMEOUT_S) as client,
    ):
        client.put("scout", "goal", "water")
        fill(disk / "filler", 70 * MIB)
        eventually(lambda: is_rejected_as_full(client, "another"))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        environment = {**os.environ, "STATEHOUSE_URL": address, "PATH": path}
        options = {"directory": tmp_path, "environment": environment, "replacements": {}}
        assert markdown.run([first], **options)
        (disk / "filler").unlink()
        write_when_possible(client, "another")
        assert markdown.run(others, **options)


def write_when_possible(client, agent_id):
    """Commit one write as soon as there is disk space."""
    tx = client.begin_transaction()
    tx.write(agent_id, "k", 3)

    def commit():
        with contextlib.suppress(OutcomeUnknownError, TransactionAbortedError):
            return tx.commit()

    eventually(commit)


def test_shutdown_on_a_full_disk_reports_lack_of_space(tmp_path, agent_id):
    with small_disk_node(tmp_path, mib=128) as (address, disk):
        with Statehouse(address, timeout=TIMEOUT_S) as client:
            client.transact(lambda tx: tx.write(agent_id, "k", 1))
        fill(disk / "filler", 128 * MIB)
    log = (tmp_path / "log").read_text()
    assert "No space left on device" in log
    assert "remove this member" not in log
    assert "Replace this member" not in log
