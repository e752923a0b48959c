"""The SDK preserves the names, parameters, results and errors of the published v1 SDK."""

import inspect
import time

import pytest
from statehouse.testing.processes import free_base_port

from statehouse import (
    ReplayEvent,
    Statehouse,
    StatehouseError,
    StateResult,
    Transaction,
    TransactionError,
)
from tests.helpers.blocking_adapter import BlockingAdapter


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def client(request, cluster):
    with request.param(url=cluster.endpoints) as client:
        yield client


def put(client, agent_id, key, value, **options):
    tx = client.begin_transaction(**options)
    tx.write(agent_id=agent_id, key=key, value=value)
    return tx.commit()


def delete(client, agent_id, key):
    tx = client.begin_transaction()
    tx.delete(agent_id=agent_id, key=key)
    return tx.commit()


class TestTheService:
    def test_health_is_ok(self, client):
        assert client.health() == "ok"

    def test_version_names_a_release_and_a_build(self, client):
        version, git_sha = client.version()
        assert version
        assert git_sha


class TestSignatures:
    """User code depends on these parameter names and positions."""

    @pytest.mark.parametrize(
        ("function", "first_parameters"),
        [
            (Statehouse, ["url", "namespace"]),
            (Statehouse.begin_transaction, ["self", "timeout_ms", "namespace"]),
            (Statehouse.get_state, ["self", "agent_id", "key", "namespace"]),
            (
                Statehouse.get_state_at_version,
                ["self", "agent_id", "key", "version", "namespace"],
            ),
            (Statehouse.list_keys, ["self", "agent_id", "namespace"]),
            (Statehouse.scan_prefix, ["self", "agent_id", "prefix", "namespace"]),
            (Statehouse.replay, ["self", "agent_id", "start_ts", "end_ts", "namespace"]),
            (Statehouse.replay_events, ["self", "agent_id", "start_ts", "end_ts", "namespace"]),
            (
                Statehouse.replay_pretty,
                ["self", "agent_id", "start_ts", "end_ts", "namespace", "verbose"],
            ),
            (Transaction.write, ["self", "agent_id", "key", "value"]),
            (Transaction.delete, ["self", "agent_id", "key"]),
            (StateResult, ["value", "version", "commit_ts", "exists"]),
            (ReplayEvent, ["txn_id", "commit_ts", "operations", "namespace", "agent_id"]),
        ],
        ids=lambda value: getattr(value, "__qualname__", ""),
    )
    def test_parameters_keep_their_order(self, function, first_parameters):
        result = list(inspect.signature(function).parameters)
        assert result[: len(first_parameters)] == first_parameters

    def test_every_failure_can_be_caught_as_statehouse_error(self):
        assert issubclass(TransactionError, StatehouseError)
        assert issubclass(StatehouseError, Exception)


class TestCommits:
    def test_commit_returns_an_increasing_integer(self, client, agent_id):
        numbers = [put(client, agent_id, "k", {"n": n}) for n in range(3)]
        assert all(type(number) is int for number in numbers)
        assert 0 < numbers[0] < numbers[1] < numbers[2]

    def test_commit_is_visible_through_every_node(self, cluster, client, agent_id):
        for number in range(1, 10):
            put(client, agent_id, "k", {"n": number})
            node = cluster.nodes[number % 3]
            with Statehouse(url=node.client_address) as other_client:
                assert other_client.get_state(agent_id, "k").value == {"n": number}

    def test_operations_of_a_transaction_share_its_commit_ts(self, client, agent_id):
        tx = client.begin_transaction()
        tx.write(agent_id, "a", {"n": 1})
        tx.write(agent_id, "b", {"n": 2})
        commit_ts = tx.commit()
        assert [record.commit_ts for record in client.scan_prefix(agent_id, "")] == [commit_ts] * 2

    def test_a_transaction_may_span_agents(self, client, agent_id):
        tx = client.begin_transaction()
        tx.write(f"{agent_id}-a", "k", {"n": 1})
        tx.write(f"{agent_id}-b", "k", {"n": 2})
        commit_ts = tx.commit()
        for suffix in "ab":
            assert client.get_state(f"{agent_id}-{suffix}", "k").commit_ts == commit_ts

    def test_uncommitted_writes_are_invisible(self, client, agent_id):
        tx = client.begin_transaction()
        tx.write(agent_id, "k", {"n": 1})
        assert not client.get_state(agent_id, "k").exists
        tx.abort()
        assert not client.get_state(agent_id, "k").exists
        assert list(client.replay(agent_id)) == []

    def test_an_empty_transaction_commits(self, client, agent_id):
        before = put(client, agent_id, "k", {"n": 1})
        assert client.begin_transaction().commit() > before
        assert len(list(client.replay(agent_id))) == 1

    def test_finished_transaction_rejects_further_calls(self, client, agent_id):
        committed, aborted = client.begin_transaction(), client.begin_transaction()
        committed.commit()
        aborted.abort()
        aborted.abort()
        for call in (
            committed.commit,
            committed.abort,
            aborted.commit,
            lambda: committed.write(agent_id, "k", {}),
            lambda: committed.delete(agent_id, "k"),
            lambda: aborted.write(agent_id, "k", {}),
        ):
            with pytest.raises(TransactionError):
                call()

    def test_late_commit_reports_that_it_expired(self, client, agent_id):
        def commit_late():
            tx = client.begin_transaction(timeout_ms=500)
            tx.write(agent_id, "k", {"n": 1})
            time.sleep(0.5)
            tx.commit()

        with pytest.raises(TransactionError, match="expired"):
            commit_late()
        assert not client.get_state(agent_id, "k").exists


class TestContextManagers:
    def test_normal_exit_commits(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "k", {"n": 1})
        assert client.get_state(agent_id, "k").exists

    def test_exception_aborts_and_propagates(self, client, agent_id):
        def broken():
            with client.begin_transaction() as tx:
                tx.write(agent_id, "k", {"n": 1})
                raise LookupError("mine")

        with pytest.raises(LookupError, match="mine"):
            broken()
        assert not client.get_state(agent_id, "k").exists

    def test_explicit_commit_is_not_repeated_on_exit(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "k", {"n": 1})
            tx.commit()
        assert client.get_state(agent_id, "k").version == 1

    def test_client_is_a_context_manager(self, cluster):
        with Statehouse(url=cluster.endpoints) as client:
            assert client.health() == "ok"


class TestReads:
    def test_read_of_a_written_key(self, client, agent_id):
        commit_ts = put(client, agent_id, "k", {"fact": "Paris"})
        result = client.get_state(agent_id=agent_id, key="k")
        assert (result.value, result.version) == ({"fact": "Paris"}, 1)
        assert (result.commit_ts, result.exists) == (commit_ts, True)

    def test_missing_key_is_not_an_error(self, client, agent_id):
        result = client.get_state(agent_id, "missing")
        assert (result.value, result.version, result.commit_ts, result.exists) == (
            None,
            0,
            0,
            False,
        )

    def test_deleted_key_returns_its_tombstone(self, client, agent_id):
        put(client, agent_id, "k", {"n": 1})
        commit_ts = delete(client, agent_id, "k")
        result = client.get_state(agent_id, "k")
        assert (result.value, result.version) == (None, 2)
        assert (result.commit_ts, result.exists) == (commit_ts, False)

    def test_every_version_stays_readable(self, client, agent_id):
        put(client, agent_id, "k", {"n": 1})
        put(client, agent_id, "k", {"n": 2})
        delete(client, agent_id, "k")
        result = [client.get_state_at_version(agent_id, "k", v) for v in (1, 2, 3, 4)]
        assert [record.value for record in result] == [{"n": 1}, {"n": 2}, None, None]
        assert [record.version for record in result] == [1, 2, 3, 0]
        assert [record.exists for record in result] == [True, True, False, False]

    def test_namespaces_are_isolated(self, cluster, client, agent_id):
        put(client, agent_id, "k", {"where": "here"})
        put(client, agent_id, "k", {"where": "there"}, namespace="there")
        assert client.get_state(agent_id, "k").value == {"where": "here"}
        assert client.get_state(agent_id, "k", namespace="there").value == {"where": "there"}
        with pytest.raises(StatehouseError, match="namespace is empty"):
            client.get_state(agent_id, "k", namespace="")
        with Statehouse(url=cluster.endpoints, namespace="there") as other:
            assert other.get_state(agent_id, "k").value == {"where": "there"}


class TestVersions:
    def test_versions_count_writes_and_deletes_per_key(self, client, agent_id):
        put(client, agent_id, "other", {"n": 0})
        put(client, agent_id, "k", {"n": 1})
        delete(client, agent_id, "k")
        put(client, agent_id, "k", {"n": 3})
        assert client.get_state(agent_id, "k").version == 3

    def test_two_writes_in_one_transaction_are_two_versions(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "k", {"n": 1})
            tx.write(agent_id, "k", {"n": 2})
        latest = client.get_state(agent_id, "k")
        first = client.get_state_at_version(agent_id, "k", 1)
        assert (latest.version, latest.value) == (2, {"n": 2})
        assert (first.commit_ts, first.value) == (latest.commit_ts, {"n": 1})

    def test_deleting_a_missing_key_creates_version_1(self, client, agent_id):
        delete(client, agent_id, "k")
        assert client.get_state(agent_id, "k").version == 1


class TestListsAndScans:
    def test_keys_are_in_bytewise_order_and_exclude_deleted_ones(self, client, agent_id):
        names = ["b", "a/2", "a/10", "é", "Z", "a"]
        for name in [*names, "gone"]:
            put(client, agent_id, name, {"n": 1})
        delete(client, agent_id, "gone")
        assert client.list_keys(agent_id) == sorted(names, key=str.encode)

    def test_unknown_agent_has_no_keys(self, client, agent_id):
        assert client.list_keys(agent_id) == []
        assert client.scan_prefix(agent_id, "") == []

    def test_scan_returns_records_with_their_keys(self, client, agent_id):
        for name in ("m:2", "m:1", "n:1", "m:3"):
            put(client, agent_id, name, {"name": name})
        delete(client, agent_id, "m:3")
        result = client.scan_prefix(agent_id, "m:")
        assert [(record.key, record.value) for record in result] == [
            ("m:1", {"name": "m:1"}),
            ("m:2", {"name": "m:2"}),
        ]
        assert len(client.scan_prefix(agent_id, "")) == 3

    def test_colon_in_a_name_is_not_a_separator(self, client, agent_id):
        put(client, agent_id, "x:k", {"whose": "mine"})
        put(client, f"{agent_id}:x", "k", {"whose": "neighbour"})
        assert client.get_state(agent_id, "x:k").value == {"whose": "mine"}
        assert client.list_keys(agent_id) == ["x:k"]


class TestReplay:
    def test_replay_yields_each_transaction_once_in_order(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "b", {"n": 1})
            tx.write(agent_id, "a", {"n": 2})
        second = delete(client, agent_id, "a")
        events = list(client.replay(agent_id))
        assert [event.commit_ts for event in events] == [tx.commit_ts, second]
        operations = [
            [(op.key, op.value, op.version) for op in event.operations] for event in events
        ]
        assert operations == [[("b", {"n": 1}, 1), ("a", {"n": 2}, 1)], [("a", None, 2)]]
        assert len({event.txn_id for event in events}) == 2

    def test_bounds_are_inclusive(self, client, agent_id):
        first, second, third = (put(client, agent_id, "k", {"n": n}) for n in range(3))

        def between(**bounds):
            return [event.commit_ts for event in client.replay(agent_id, **bounds)]

        assert between() == [first, second, third]
        assert between(start_ts=second) == [second, third]
        assert between(end_ts=second) == [first, second]
        assert between(start_ts=second, end_ts=second) == [second]

    def test_an_empty_object_is_a_write_and_not_a_delete(self, client, agent_id):
        put(client, agent_id, "k", {})
        (event,) = client.replay(agent_id)
        assert event.operations[0].value == {}
        assert client.get_state(agent_id, "k").exists

    def test_replay_shows_only_the_agents_operations(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "mine", {"n": 1})
            tx.write(f"{agent_id}-second", "theirs", {"n": 2})
        (event,) = client.replay(agent_id)
        assert [op.key for op in event.operations] == ["mine"]

    def test_an_unknown_agent_has_no_history(self, client, agent_id):
        assert list(client.replay(agent_id)) == []

    def test_event_converts_to_a_dict(self, client, agent_id):
        commit_ts = put(client, agent_id, "k", {"n": 1})
        (event,) = client.replay_events(agent_id)
        document = event.to_dict()
        assert document["commit_ts"] == commit_ts
        assert document["txn_id"] == event.txn_id
        assert (document["namespace"], document["agent_id"]) == ("default", agent_id)
        (operation,) = document["operations"]
        assert (operation["key"], operation["value"], operation["version"]) == ("k", {"n": 1}, 1)

    def test_replay_pretty_yields_one_line_per_operation(self, client, agent_id):
        with client.begin_transaction() as tx:
            tx.write(agent_id, "note/1", {"n": 1})
            tx.delete(agent_id, "k")
        note, deleted = client.replay_pretty(agent_id)
        assert "NOTE" in note
        assert "key=note/1" in note
        assert "DEL" in deleted
        assert "v=1" in deleted


class TestValues:
    @pytest.mark.parametrize(
        "value",
        [
            {"n": 1, "big": 2**53 + 1, "float": 1.0, "tiny": 5e-324, "yes": True, "no": None},
            {"deep": [[{"a": [1, [2, {"b": {}}]]}], []]},
            {"text": 'Grüße \U0001f600 \x00 "quoted" \\'},
            {},
        ],
    )
    def test_values_round_trip_exactly(self, client, agent_id, value):
        put(client, agent_id, "k", value)
        result = client.get_state(agent_id, "k").value
        assert result == value
        # Equality alone would not distinguish 1 from 1.0 and True.
        assert repr(result) == repr(value)

    def test_a_write_replaces_and_does_not_merge(self, client, agent_id):
        put(client, agent_id, "k", {"a": 1, "b": 2})
        put(client, agent_id, "k", {"b": 3})
        assert client.get_state(agent_id, "k").value == {"b": 3}

    def test_unserializable_value_raises_statehouse_error(self, client, agent_id):
        tx = client.begin_transaction()
        with pytest.raises(StatehouseError):
            tx.write(agent_id, "k", {"set": {1, 2}})
        with pytest.raises(StatehouseError):
            tx.write(agent_id, "k", {"nan": float("nan")})


class TestErrors:
    def test_unreachable_server_raises_statehouse_error_for_every_call(
        self, free_address, agent_id
    ):
        with Statehouse(url=free_address, timeout=0.5) as client:
            with pytest.raises(StatehouseError):
                client.health()
            with pytest.raises(StatehouseError):
                client.get_state(agent_id, "k")
            with pytest.raises(StatehouseError):
                list(client.replay(agent_id))
            with pytest.raises(StatehouseError):
                put(client, agent_id, "k", {})

    def test_invalid_name_raises_statehouse_error(self, client):
        with pytest.raises(StatehouseError):
            client.list_keys("x" * 5000)


@pytest.fixture
def free_address():
    return f"127.0.0.1:{free_base_port(1)}"
