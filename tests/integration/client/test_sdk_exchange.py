"""64 threads share one client's stream; no call is lost, duplicated or misrouted."""

import threading
from collections.abc import Callable

import pytest
from statehouse._client.session.membership import Membership
from statehouse._client.session.session import Session
from statehouse._client.transport import framing
from statehouse.testing import LocalCluster

from statehouse import ConflictError, Get, Statehouse, TooLargeError, TransactionError
from tests.conftest import StartCluster
from tests.helpers.agents import put
from tests.helpers.waiting import TIMEOUT_S, eventually
from tests.helpers.workload import Writers, check_history

THREADS = 64


def run_concurrently(work: Callable[[int], object]) -> list[object]:
    """Run `work(number)` in THREADS threads at once; return each result or exception."""
    start = threading.Barrier(THREADS)
    outcomes: list[object] = [None] * THREADS

    def run(number: int) -> None:
        start.wait(TIMEOUT_S)
        try:
            outcomes[number] = work(number)
        except Exception as error:
            outcomes[number] = error

    threads = [threading.Thread(target=run, args=(number,)) for number in range(THREADS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
        assert not thread.is_alive()
    return outcomes


def test_each_thread_gets_its_own_responses(cluster: LocalCluster, agent_id: str) -> None:
    with Statehouse(cluster.endpoints) as client:

        def work(number: int) -> list[int]:
            timestamps = []
            for iteration in range(10):
                at = put(client, agent_id, f"k{number}", [number, iteration])
                record = client.get_state(agent_id, f"k{number}")
                assert (record.value, record.version, record.commit_ts) == (
                    [number, iteration],
                    iteration + 1,
                    at,
                )
                assert record.served_at >= at
                timestamps.append(at)
            return timestamps

        outcomes = run_concurrently(work)
        all_timestamps = [
            at for timestamps in outcomes if isinstance(timestamps, list) for at in timestamps
        ]
        assert len(set(all_timestamps)) == THREADS * 10, outcomes


def test_errors_affect_only_the_failing_calls_of_a_batch(
    cluster: LocalCluster, agent_id: str
) -> None:
    with Statehouse(cluster.endpoints) as client:
        put(client, agent_id, "taken", 1)

        def work(number: int) -> int:
            if number == 7:
                with client.begin_transaction() as tx:
                    tx.write(agent_id, "taken", 2, if_absent=True)
            if number == 8:
                # Only the server enforces this limit.
                with client.begin_transaction(reason="x" * 20_000) as tx:
                    tx.write(agent_id, "large", 2)
            if number == 9:
                with client.begin_transaction() as tx:
                    tx.append(agent_id, "huge", "x" * 1024 * 1024)
            return put(client, agent_id, f"k{number}", number)

        outcomes = run_concurrently(work)
        conflict, rejected, huge = outcomes[7:10]
        assert isinstance(conflict, ConflictError)
        assert conflict.conflicts[0].key == "taken"
        assert isinstance(rejected, TransactionError)
        assert isinstance(rejected.cause, TooLargeError)
        assert rejected.cause.limit_name == "metadata_bytes_max"
        assert isinstance(huge, TooLargeError)
        others = [outcome for number, outcome in enumerate(outcomes) if number not in (7, 8, 9)]
        assert all(isinstance(outcome, int) for outcome in others), others
        keys = client.list_keys(agent_id)
        assert len(keys) == THREADS - 3 + 1


def test_large_and_small_values_are_sent_concurrently(cluster: LocalCluster, agent_id: str) -> None:
    with Statehouse(cluster.endpoints) as client:

        def work(number: int) -> bool:
            value = bytes([number]) * (900_000 if number % 16 == 0 else 10)
            put(client, agent_id, f"k{number}", value)
            return client.get_state(agent_id, f"k{number}").value == value

        assert run_concurrently(work) == [True] * THREADS


def test_leader_failure_mid_stream_loses_and_duplicates_nothing(
    fresh_cluster: StartCluster,
) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=60) as client:
        writers = Writers(client, THREADS)
        writers.start()
        try:
            for _ in range(2):
                before = writers.acknowledged_count
                eventually(
                    lambda before=before: writers.acknowledged_count > before + 500,
                    description="500 more commits",
                )
                leader = eventually(cluster.leader, description="a leader")
                cluster.kill(leader)
                cluster.spawn(leader)
            before = writers.acknowledged_count
            eventually(
                lambda: writers.acknowledged_count > before + 500,
                description="500 more commits",
            )
        finally:
            writers.stop()
        cluster.wait(lambda reports: all(report.serving for report in reports), timeout=TIMEOUT_S)
        check_history(client, writers.outcomes)


@pytest.mark.slow
def test_graceful_leader_stop_fails_no_call_on_open_streams(
    fresh_cluster: StartCluster,
) -> None:
    cluster = fresh_cluster(nodes=3)
    with Statehouse(cluster.endpoints, timeout=60) as client:
        writers = Writers(client, 8)
        writers.start()
        try:
            eventually(lambda: writers.acknowledged_count > 50, description="some commits")
            leader = eventually(cluster.leader, description="a leader")
            cluster.stop_node(leader)
            before = writers.acknowledged_count
            eventually(lambda: writers.acknowledged_count > before + 50, description="more commits")
        finally:
            writers.stop()
        rejected = {value for writer in writers.outcomes.values() for value in writer.rejected}
        assert rejected == set()
        check_history(client, writers.outcomes)


@pytest.mark.network
def test_only_long_scans_open_a_stream(cluster: LocalCluster, agent_id: str, monkeypatch) -> None:
    streams, stream = [], Session.stream
    monkeypatch.setattr(Session, "stream", lambda *call: streams.append(call[1]) or stream(*call))
    keys = [f"k{number:03}" for number in range(600)]
    with Statehouse(cluster.endpoints) as client:
        with client.begin_transaction() as tx:
            for key in keys:
                tx.write(agent_id, key, 1)
        assert client.list_keys(agent_id, limit=2) == keys[:2]
        assert [result.key for result in client.scan_prefix(agent_id, "k599")] == ["k599"]
        assert client.read(Get(agent_id, "k000"))[0].value == 1
        assert streams == []
        assert [result.key for result in client.scan_prefix(agent_id, "")] == keys
        assert streams == ["Scan"]


@pytest.mark.network
def test_status_is_called_only_if_the_members_differ(
    cluster: LocalCluster, agent_id: str, monkeypatch
) -> None:
    monkeypatch.setattr("statehouse._client.session.nodes.MEMBERS_AGE_S_MAX", 0.0)
    calls, ask = [], Membership._ask
    monkeypatch.setattr(Membership, "_ask", lambda *args: calls.append("Status") or ask(*args))
    with Statehouse(cluster.endpoints) as client:
        client.put(agent_id, "k", 0)
        calls.clear()
        client.put(agent_id, "k", 1)
        assert calls == []
        client._session.nodes.learn_members(["127.0.0.1:1"])
        client.put(agent_id, "k", 2)
        client.put(agent_id, "k", 3)
        assert calls == ["Status"]


@pytest.mark.network
def test_a_repeated_scan_skips_the_exchange_while_it_is_long(
    cluster: LocalCluster, agent_id: str, monkeypatch
) -> None:
    fields, encode = [], framing.encode
    monkeypatch.setattr(framing, "encode", lambda *call: fields.append(call[1]) or encode(*call))
    with Statehouse(cluster.endpoints) as client:
        client.put(agent_id, "last", 1)
        scans_on_exchange = []
        for value in (b"x" * 300_000, b"x" * 400_000, b"short", b"shorter"):
            client.put(agent_id, "first", value)
            fields.clear()
            assert [result.value for result in client.scan_prefix(agent_id, "")] == [value, 1]
            scans_on_exchange.append("scan" in fields)
        assert scans_on_exchange == [True, False, False, True]
