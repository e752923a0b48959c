"""In each common outage, `cluster status` alone names the cause and the runbook's entry."""

import json
import os
import shutil
from pathlib import Path

import pytest
from click.testing import CliRunner
from statehouse.cli.main import cli
from statehouse.errors import ServerError, StorageFullError
from statehouse.testing import processes
from statehouse_server.core.keys import Table, u64
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.directory import StoreDirectory

from statehouse import Statehouse, StatehouseError
from tests.helpers import members
from tests.helpers.console import Browser, running_console
from tests.helpers.corruption import corrupt_largest_table
from tests.helpers.small_disk import MIB, fill, on_small_disk, small_disk_node
from tests.helpers.waiting import eventually
from tests.integration.node.full_disks import is_rejected_as_full, write_values


def ctl(url, *arguments):
    return CliRunner().invoke(cli, ["--url", url, *arguments])


def wait_until_healthy(url):
    eventually(lambda: ctl(url, "cluster", "status").exit_code == 0)


def wait_for_problem(url, cause, section):
    """Wait until one line has the cause and the runbook's section, and check the JSON too."""
    runbook = f"docs/runbook.md#{section}"

    def is_reported():
        result = ctl(url, "cluster", "status")
        lines = result.output.splitlines()
        return result.exit_code == 1 and any(cause in line and runbook in line for line in lines)

    eventually(is_reported, description=cause)
    document = json.loads(ctl(url, "-o", "json", "cluster", "status").stdout)
    assert document["healthy"] is False
    assert any(cause in problem["message"] for problem in document["problems"])


def test_full_disks(fresh_cluster, agent_id, monkeypatch):
    monkeypatch.setattr(processes, "DAEMON", on_small_disk(processes.DAEMON, mib=96))
    cluster = fresh_cluster()
    url = cluster.endpoints
    wait_until_healthy(url)
    fillers = [Path(f"/proc/{node.pid()}/root{node.data}/filler") for node in cluster.nodes[1:]]
    for filler in fillers:
        fill(filler, 40 * MIB)

    wait_for_problem(
        url, "writes are rejected, reads continue: low disk space on n2, n3", "statehousediskfull"
    )
    for name in ("n2", "n3"):
        wait_for_problem(url, f"the disk of {name} is full", "statehousediskfull")
    with Statehouse(url) as client:
        assert is_rejected_as_full(client, agent_id)
    health = ctl(url, "health")
    assert (health.exit_code, "but writes are rejected" in health.output) == (1, True)
    with running_console(url) as console_url:
        Browser(console_url).wait_for_text("low disk space on n2, n3", "/cluster")

    for filler in fillers:
        filler.unlink()
    wait_until_healthy(url)


@pytest.mark.slow
def test_stopped_member_and_corrupt_table(fresh_cluster, agent_id):
    cluster = fresh_cluster()
    url, node = cluster.endpoints, cluster.node(3)
    with Statehouse(url) as client:
        write_values(client, agent_id)
        list(client.cluster.stream_backup(node.client_address, ()))  # Flushes.
    wait_until_healthy(url)

    cluster.stop_node(3)
    wait_for_problem(url, "n3 is unreachable", "statehousememberdown")

    table = corrupt_largest_table(node.data / "state")
    cluster.restart(3)
    result = ctl(url, "verify")
    assert (result.exit_code, f"{table.name} is corrupt" in result.output) == (1, True)
    cluster.stop_node(3)
    cluster.restart(3)
    # Without waiting: the scrub would find the file too, a minute later.
    for command in (["cluster", "status"], ["verify"], ["cluster", "can-stop", "n2"]):
        result = ctl(url, *command)
        assert (result.exit_code, f"{table.name} is corrupt" in result.output) == (1, True)
    wait_for_problem(url, f"on n3, {table.name} is corrupt", "statehousedatacorrupt")

    # The runbook's repair.
    cluster.stop_node(3)
    shutil.rmtree(node.data)
    with Statehouse(url) as client:
        members.remove(client, "n3")
        cluster.spawn(3)
        members.add(client, node.peer_address)
    wait_until_healthy(url)
    assert ctl(url, "verify").exit_code == 0


def test_single_node_fails_only_the_reads_of_a_corrupt_block(fresh_cluster, agent_id):
    cluster = fresh_cluster(nodes=1)
    url, node = cluster.endpoints, cluster.node(1)
    with Statehouse(url) as client:
        values = write_values(client, agent_id)
        list(client.cluster.stream_backup(node.client_address, ()))  # Flushes.
        cluster.stop_node(1)
        table = corrupt_largest_table(node.data / "state")
        cluster.restart(1)

        for read in (lambda: client.get(agent_id, "k00"), lambda: list(client.replay(agent_id))):
            with pytest.raises(ServerError, match=f"{table.name} is corrupt.*restore a backup"):
                read()
        assert client.get(agent_id, "k39") == values["k39"]
        client.put(agent_id, "k39", "new")
        assert client.get(agent_id, "k39") == "new"

    assert node.log.read_text().count("A database file is corrupt") == 1
    wait_for_problem(url, f"on n1, {table.name} is corrupt", "statehousedatacorrupt")
    result = ctl(url, "health")
    assert (result.exit_code, f"{table.name} is corrupt" in result.output) == (0, True)


def test_a_row_that_a_read_misses_is_reported_also_after_a_restart(fresh_cluster):
    cluster = fresh_cluster(nodes=1)
    url = cluster.endpoints
    with Statehouse(url) as client:
        commits = [client.put("agent", "key", number) for number in range(3)]
    cluster.stop_node(1)
    database = Database(StoreDirectory(cluster.node(1).data / "state").database)
    database.write([], [(Table.EVENTS, u64(commits[1]))])
    database.sync()
    database.release()
    cluster.restart(1)
    wait_until_healthy(url)

    with Statehouse(url) as client, pytest.raises(StatehouseError, match="internal error"):
        list(client.replay("agent"))
    wait_for_problem(url, "a read found a row missing", "statehousedatacorrupt")
    cluster.stop_node(1)
    cluster.restart(1)
    wait_for_problem(url, "a read found a row missing", "statehousedatacorrupt")


def test_corruption_is_recorded_on_a_completely_full_disk(tmp_path, agent_id):
    with small_disk_node(tmp_path, mib=96) as (address, disk), Statehouse(address) as client:
        write_values(client, agent_id)
        list(client.cluster.stream_backup(address, ()))  # Flushes.
        # Removing the backup's checkpoint frees space.
        eventually(lambda: not any((disk / "node/outgoing").iterdir()))
        table = corrupt_largest_table(disk / "node/state")
        # The disk disappears with the node's process, unless a file on it is open.
        with (disk / "node/state/corruption").open("rb") as record:
            with (disk / "filler").open("wb", buffering=0) as filler:
                os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free)
            assert shutil.disk_usage(disk).free == 0
            with pytest.raises(StatehouseError):
                list(client.integrity.verify(address=address))
            assert table.name.encode() in record.read()


def test_erase_on_a_completely_full_disk_is_refused_and_reads_continue(tmp_path, agent_id):
    with small_disk_node(tmp_path, mib=96) as (address, disk), Statehouse(address) as client:
        client.put(agent_id, "email", "ada@example.com")
        with (disk / "filler").open("wb", buffering=0) as filler:
            os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(disk).free)
        eventually(lambda: client.cluster.status(address).write_rejection)
        with pytest.raises(StorageFullError):
            client.erase(agent_id, key="email", reason="request")
        assert client.get(agent_id, "email") == "ada@example.com"
