"""Transactions against fake nodes: buffering, reads, preconditions and the life cycle."""

import pickle
import time
import warnings
from copy import deepcopy

import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls.transactions import transaction
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    InvalidValueError,
    TooLargeError,
    TransactionAbortedError,
    TransactionError,
    TransactionExpiredError,
    TransactionFinishedError,
)
from statehouse.models.events import Metadata


@pytest.fixture
def connect():
    """Test only the blocking client: both clients share `BaseTransaction`."""
    return Statehouse


@pytest.fixture
def tx(client):
    return client.begin_transaction()


def put(client, **values):
    with client.begin_transaction() as tx:
        for key, value in values.items():
            tx.write("a", key, value)


class TestUncommittedWarning:
    def test_dropping_uncommitted_writes_warns(self, client):
        tx = client.begin_transaction()
        tx.write("a", "k", 1)
        with pytest.warns(RuntimeWarning, match="1 operations> was never committed"):
            del tx

    def test_finished_or_read_only_transaction_does_not_warn(self, client, recwarn):
        put(client, k=1)
        aborted, reader, conflicting = (client.begin_transaction() for _ in range(3))
        aborted.write("a", "k", 2)
        aborted.abort()
        reader.get("a", "k")
        conflicting.write("a", "k", 3, if_version=7)
        with pytest.raises(ConflictError):
            conflicting.commit()
        warnings.simplefilter("always")
        del aborted, reader, conflicting
        assert not recwarn.list


class TestBuffering:
    def test_nothing_is_sent_before_commit(self, client, fake, tx):
        tx.write("a", "k", 1)
        tx.delete("a", "l")
        assert [node.calls for node in fake.nodes] == [[], [], []]
        assert tx.commit() == 1
        assert fake.nodes[0].count("Commit") == 1

    def test_value_is_copied_when_written(self, client, tx):
        value = {"list": [1]}
        tx.write("a", "k", value)
        value["list"].append(2)
        tx.commit()
        assert client.get_state("a", "k").value == {"list": [1]}

    def test_transaction_spans_agents_and_namespaces(self, client, tx):
        tx.write("a", "k", 1)
        tx.write("b", "k", 2, namespace="other")
        tx.commit()
        assert client.get_state("b", "k", "other").commit_ts == client.get_state("a", "k").commit_ts

    def test_two_writes_of_one_key_create_two_versions(self, client, tx):
        tx.write("a", "k", 1)
        tx.write("a", "k", 2)
        tx.commit()
        assert tx.versions == [1, 2]
        assert client.get_state("a", "k").value == 2

    def test_empty_transaction_commits(self, tx):
        assert tx.commit() == 1
        assert tx.versions == []

    def test_event_has_the_metadata_and_transaction_id(self, client):
        tx = client.begin_transaction(
            actor="me", reason="why", run_id="r", tool_call_id="t", caused_by=7, extra={"x": "y"}
        )
        tx.write("a", "k", 1)
        tx.commit()
        (event,) = client.replay("a")
        assert event.txn_id == tx.txn_id
        assert event.metadata == Metadata("me", "why", "r", "t", (7,), {"x": "y"})

    @pytest.mark.parametrize("options", [{"actor": 7}, {"extra": {"x": 1}}, {"caused_by": [-1]}])
    def test_invalid_metadata_is_rejected_immediately(self, client, options):
        with pytest.raises(InvalidRequestError):
            client.begin_transaction(**options)

    def test_invalid_value_leaves_the_transaction_usable(self, client, tx):
        with pytest.raises(InvalidValueError):
            tx.write("a", "k", {1})
        tx.write("a", "k", [1])
        tx.commit()
        assert client.get_state("a", "k").value == [1]

    def test_too_many_operations_reports_the_limit(self, tx):
        for number in range(1024):
            tx.delete("a", f"k{number}")
        with pytest.raises(TooLargeError) as caught:
            tx.delete("a", "one more")
        assert caught.value.limit_name == "transaction_operations_max"

    def test_oversized_transaction_is_rejected_before_sending(self, fake, tx):
        for number in range(4):
            tx.append("a", f"k{number}", b"x" * 1024 * 1000)
        with pytest.raises(TransactionAbortedError) as caught:
            tx.commit()
        assert isinstance(caught.value.cause, TooLargeError)
        assert fake.nodes[0].count("Commit") == 0


class TestReads:
    def test_record_is_truthy_if_the_key_has_a_value(self, client, tx):
        put(client, zero=0)
        assert tx.get_state("a", "zero")
        assert not tx.get_state("a", "nothing")

    def test_get_returns_the_value_or_the_default(self, client, tx):
        put(client, zero=0, null=None)
        tx.put("a", "own", [1])
        values = [tx.get("a", key, "default") for key in ("zero", "null", "own", "missing")]
        assert values == [0, None, [1], "default"]
        assert tx.get("a", "missing") is None
        tx.commit()

    def test_reads_see_own_writes_and_deletes(self, tx):
        tx.write("a", "k", {"x": 1})
        assert tx.get("a", "k") == {"x": 1}
        assert tx.get_state("a", "k").version == 0
        tx.delete("a", "k")
        assert not tx.get_state("a", "k").exists

    def test_reads_are_repeatable_and_validated_at_commit(self, client, tx):
        assert not tx.get_state("a", "k").exists
        with client.begin_transaction() as other:
            other.write("a", "k", "theirs")
        assert not tx.get_state("a", "k").exists
        tx.write("a", "result", 1)
        with pytest.raises(ConflictError) as caught:
            tx.commit()
        (conflict,) = caught.value.conflicts
        assert (conflict.key, conflict.expected_version, conflict.actual_version) == ("k", 0, 1)
        assert "default/a/k: expected version 0, found version 1" in str(caught.value)
        assert not client.get_state("a", "result").exists

    def test_reads_share_the_snapshot_of_the_first_read(self, client, tx):
        put(client, x=50, y=50)
        x = tx.get("a", "x")
        put(client, x=40, y=60)
        assert x + tx.get("a", "y") == 100
        with pytest.raises(ConflictError):
            tx.commit()

    def test_concurrent_delete_conflicts(self, client, tx):
        with client.begin_transaction() as first:
            first.write("a", "k", 1)
        tx.get_state("a", "k")
        with client.begin_transaction() as other:
            other.delete("a", "k")
        with pytest.raises(ConflictError, match="found deleted at version 2"):
            tx.commit()


class TestPreconditions:
    @pytest.fixture(autouse=True)
    def _one_key(self, client):
        with client.begin_transaction() as tx:
            tx.write("a", "existing", 1)

    @pytest.mark.parametrize(
        ("key", "condition"),
        [
            ("existing", {"version": 1}),
            ("missing", {"version": 0}),
            ("missing", {"absent": True}),
            ("existing", {"unchanged_since": 1}),
        ],
    )
    def test_satisfied_precondition_commits(self, client, key, condition):
        tx = client.begin_transaction()
        tx.require("a", key, **condition)
        tx.write("a", "k", 1, **{f"if_{name}": value for name, value in condition.items()})
        if key == "existing" or "version" in condition:
            tx = client.begin_transaction()
            tx.require("a", key, **condition)
        tx.commit()

    @pytest.mark.parametrize(
        ("condition", "expected"),
        [
            ({"if_version": 2}, "expected version 2"),
            ({"if_absent": True}, "expected no value"),
            ({"if_unchanged_since": 0}, "expected unchanged since commit 0"),
        ],
    )
    @pytest.mark.parametrize("verb", ["write", "delete"])
    def test_failed_precondition_is_reported(self, client, tx, verb, condition, expected):
        value = [2] if verb == "write" else []
        getattr(tx, verb)("a", "existing", *value, **condition)
        with pytest.raises(ConflictError, match=expected):
            tx.commit()
        assert client.get_state("a", "existing").version == 1

    def test_require_without_a_condition_is_rejected(self, tx):
        with pytest.raises(InvalidRequestError, match="needs"):
            tx.require("a", "k")

    def test_conflict_aborts_the_transaction(self, tx):
        tx.require("a", "existing", absent=True)
        with pytest.raises(ConflictError):
            tx.commit()
        with pytest.raises(TransactionFinishedError, match="aborted"):
            tx.commit()


class TestLifeCycle:
    def test_block_commits_on_exit(self, client):
        with client.begin_transaction() as tx:
            tx.write("a", "k", 1)
        assert (tx.commit_ts, tx.versions) == (1, [1])
        assert tx.committed_at_us is not None

    def test_exception_aborts_and_propagates(self, client, fake):
        with pytest.raises(ZeroDivisionError), client.begin_transaction() as tx:
            tx.write("a", "k", 1 / 0)
        assert fake.state.commit_ts == 0
        with pytest.raises(TransactionFinishedError):
            tx.write("a", "k", 1)

    def test_block_does_not_commit_a_finished_transaction(self, client, fake):
        with client.begin_transaction() as tx:
            tx.commit()
        with client.begin_transaction() as tx:
            tx.abort()
        assert fake.state.commit_ts == 1

    def test_committed_transaction_rejects_all_calls(self, tx):
        tx.commit()
        for call in (
            tx.commit,
            tx.abort,
            lambda: tx.write("a", "k", 1),
            lambda: tx.delete("a", "k"),
            lambda: tx.get_state("a", "k"),
            lambda: tx.require("a", "k", absent=True),
        ):
            with pytest.raises(TransactionError, match="committed"):
                call()

    def test_abort_is_idempotent(self, tx):
        tx.abort()
        tx.abort()
        with pytest.raises(TransactionFinishedError):
            tx.commit()

    def test_expired_transaction_raises_and_writes_nothing(self, client, fake):
        tx = client.begin_transaction(timeout_ms=0)
        for call in (lambda: tx.write("a", "k", 1), tx.commit, tx.commit):
            with pytest.raises(TransactionExpiredError, match="expired"):
                call()
        assert fake.state.commit_ts == 0

    def test_block_that_expires_raises_on_exit(self, client):
        def too_slow():
            with client.begin_transaction(timeout_ms=30) as tx:
                tx.write("a", "k", 1)
                time.sleep(0.05)

        with pytest.raises(TransactionError, match="expired"):
            too_slow()

    def test_cloned_vms_do_not_deduplicate_each_other(self, fake):
        with Statehouse(fake.url) as original, Statehouse(fake.url) as clone:
            original.put("a", "k", 0)
            clone._session.op_ids._identity = deepcopy(original._session.op_ids._identity)
            random_state = transaction._random.getstate()
            original.put("a", "k", 1)
            transaction._random.setstate(random_state)
            clone.put("a", "k", 1)
            assert fake.state.commit_ts == 3

    def test_commit_error_can_be_pickled(self, tx):
        tx.require("a", "k", version=3)
        with pytest.raises(ConflictError) as caught:
            tx.commit()
        copy = pickle.loads(pickle.dumps(caught.value))
        assert (str(copy), copy.conflicts) == (str(caught.value), caught.value.conflicts)
