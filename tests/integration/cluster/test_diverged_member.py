"""A node whose history was tampered with detects the divergence from its peers and stops."""

from pathlib import Path

import msgspec
import pytest
from statehouse.testing import LocalCluster
from statehouse_server.core import codec
from statehouse_server.core.codec import HASH_BYTES
from statehouse_server.core.keys import META_STATE, Table, u64
from statehouse_server.storage.database import Database
from statehouse_server.storage.files.directory import StoreDirectory

from statehouse import Statehouse
from tests.conftest import StartCluster
from tests.helpers.waiting import eventually

COMMITS = 20


def commits(cluster: LocalCluster, number: int) -> int:
    """Return the node's commit_ts, or 0 if it does not respond."""
    status = cluster.reports()[number - 1].status
    return 0 if status is None else status.commit_ts


def tamper(data: Path) -> int:
    """Replace the hash of the last event and the chain head; return the event's commit_ts."""
    database = Database(StoreDirectory(data / "state").database)
    try:
        row = database.get(Table.META, META_STATE)
        assert row is not None
        state = codec.decode_state(row)
        commit_ts, wrong_hash = state.head.commit_ts, b"\xee" * HASH_BYTES
        event = database.get(Table.EVENTS, u64(commit_ts))
        assert event is not None
        head = msgspec.structs.replace(state.head, chain_hash=wrong_hash)
        tampered_state = codec.encode_state(msgspec.structs.replace(state, head=head))
        database.write(
            [
                (Table.EVENTS, u64(commit_ts), wrong_hash + event[HASH_BYTES:]),
                (Table.META, META_STATE, tampered_state),
            ],
            [],
        )
        database.sync()
        return commit_ts
    finally:
        database.release()


@pytest.mark.slow
def test_diverged_member_stops_and_the_cluster_continues(
    fresh_cluster: StartCluster,
) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=30) as client:
        for number in range(COMMITS):
            with client.begin_transaction() as tx:
                tx.write("agent", "key", number)
        eventually(lambda: commits(cluster, 3) == COMMITS, description="n3 to catch up")
        cluster.stop_node(3)
        assert tamper(cluster.node(3).data) == COMMITS
        cluster.spawn(3)
        eventually(lambda: cluster.node(3).pid() is None, description="n3 to stop")
        log = cluster.node(3).log.read_text()
        assert "Fatal error; the node is stopping" in log
        assert f"at commit_ts {COMMITS} the history of n3 has the hash {'ee' * HASH_BYTES}" in log
        assert "remove n3 from the cluster" in log
        with client.begin_transaction() as tx:
            tx.write("agent", "key", "after")
        assert client.get_state("agent", "key").value == "after"
    for number in (1, 2):
        assert cluster.node(number).pid() is not None

    # Without its peers, it cannot find the difference again.
    for number in (1, 2):
        cluster.stop_node(number)
    cluster.spawn(3)
    status = eventually(lambda: cluster.reports()[2].status)
    assert f"differs from that of the other members at commit_ts {COMMITS}" in (
        status.failed_verification
    )
