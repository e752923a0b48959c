"""The reads behind `dump` and the console's log, whose memory and size do not follow the agent."""

from dataclasses import replace
from datetime import timedelta

import pytest
from statehouse.errors import InvalidRequestError
from statehouse.models import Attached
from statehouse_proto.v2 import state_pb2

from tests.fixtures import clients

HOUR = timedelta(hours=1)


client = clients.of_cluster


def test_an_abridged_replay_has_the_first_operations_in_scope_and_counts_the_rest(client, agent_id):
    client.put(agent_id, "k1", "old")
    with client.begin_transaction() as tx:
        tx.put(f"{agent_id}-other", "unrelated", 0)
        for number in range(600):
            tx.put(agent_id, f"k{number}", number, ttl=HOUR if number == 1 else None)
    small, bulk = client.tooling.replay_abridged(agent_id, 2, with_before=True)
    whole = list(client.replay(agent_id, with_before=True))
    assert small == whole[0]
    assert bulk.operations == whole[1].operations[:2]
    assert (bulk.operations[1].before.value, bulk.omitted_count) == ("old", 598)
    (last,) = client.tooling.replay_abridged(agent_id, 1, last=1)
    assert (last.commit_ts, last.omitted_count) == (tx.commit_ts, 599)


def test_a_proof_cannot_be_abridged(client, agent_id):
    request = state_pb2.ReplayRequest(
        namespace="default", agent_id=agent_id, operations_max=1, with_proof=True
    )
    with pytest.raises(InvalidRequestError, match="whole events"):
        client._session.run(lambda session: session.collect(request))


def test_a_long_scan_has_the_records_and_ttls_of_one_commit(client, agent_id):
    large = b"x" * 3_000_000
    with client.begin_transaction() as tx:
        for number in range(600):
            tx.put(agent_id, f"k{number:03}", "v" * 2000, ttl=HOUR if number % 7 == 0 else None)
    client.put(agent_id, "k300/large", large, ttl=2 * HOUR)
    expected = client.snapshot(agent_id).records
    scan = client.tooling.scan_with_ttls(agent_id)
    rows = [next(scan)]
    client.put(agent_id, "k599", "written during the scan")
    rows += scan
    assert [(row.key, row.value) for row, _ in rows] == [
        (key, row.value) for key, row in expected.items()
    ]
    ttls = {f"k{number:03}": HOUR for number in range(0, 600, 7)} | {"k300/large": 2 * HOUR}
    assert {row.key: ttl for row, ttl in rows if ttl} == ttls


def test_a_long_scan_from_the_pool_has_what_was_written_since(client, agent_id):
    values = {"bytes": b"", "json": {"n": 1e-7}, "attached": Attached("text", b"vector")}
    for key, value in values.items():
        client.put(agent_id, key, value)
    # Together, the values that then grow no longer fit in a message.
    for ttl, size_bytes in ((None, 1), (HOUR, 900_000)):
        for number in range(6):
            client.put(agent_id, f"k{number}", b"x" * size_bytes, ttl=ttl)
        rows, ttls = zip(*client.tooling.scan_with_ttls(agent_id), strict=True)
        expected = client.scan_prefix(agent_id, "")
        assert [replace(row, served_at=0) for row in rows] == [
            replace(row, served_at=0) for row in expected
        ]
        assert (rows[0].attachment, ttls) == (b"vector", (None,) * 3 + (ttl,) * 6)


def test_a_long_scan_that_an_erasure_overtakes_has_every_other_key(client, agent_id):
    # A large value is downloaded only when its turn comes, so the scan must resume without it.
    client.put(agent_id, "erased/large", "x" * 2_000_000)
    for key in ("before", "later"):
        client.put(agent_id, key, key, ttl=HOUR)
    scan = client.tooling.scan_with_ttls(agent_id)
    rows = [next(scan)]

    client.erase(agent_id, prefix="erased/")
    client.put(agent_id, "later", "too late")
    rows += scan

    assert [(row.value, ttl) for row, ttl in rows] == [("before", HOUR), ("later", HOUR)]
