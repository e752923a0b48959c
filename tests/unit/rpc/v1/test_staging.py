import pytest
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Kind, Operation
from statehouse_server.rpc.v1.staging import Identity, Staging

OPERATION = Operation("ns", "a", "k", Kind.JSON.value, b"{}")


@pytest.fixture
def swept():
    return []


@pytest.fixture
def staging(swept):
    return Staging(swept.append)


def error_from(call, *arguments):
    with pytest.raises(RequestError) as error:
        call(*arguments)
    return error.value


def test_one_connection_cannot_exhaust_transactions_or_memory(staging, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTION_TRANSACTIONS_MAX", 2)
    monkeypatch.setattr(limits, "CONNECTION_STAGED_BYTES_MAX", 100)
    first, second = [staging.begin(1000, 0.0, "greedy") for _ in range(2)]
    assert error_from(staging.begin, 1000, 0.0, "greedy").reason is Reason.OVERLOADED
    staging.stage(first, OPERATION, 0.0)
    assert error_from(staging.stage, second, OPERATION, 0.0).reason is Reason.OVERLOADED
    staging.stage(staging.begin(1000, 0.0, "other"), OPERATION, 0.0)
    staging.abort(first)
    staging.stage(second, OPERATION, 0.0)
    staging.begin(1000, 0.0, "greedy")


def test_operations_are_kept_in_their_order(staging):
    txn_id = staging.begin(1000, 0.0)
    for key in ("b", "a", "b"):
        staging.stage(txn_id, Operation("ns", "a", key, 1, b"{}"), 0.5)
    assert [operation.key for operation in staging.find(txn_id, 0.9).operations] == ["b", "a", "b"]


def test_an_unknown_transaction_is_not_found(staging):
    error = error_from(staging.find, "nobody", 0.0)
    assert error.reason is Reason.TRANSACTION_NOT_FOUND
    assert "not found" in error.message


def test_transaction_expires_on_time_and_is_then_reported_as_expired(staging):
    txn_id = staging.begin(1000, 5.0)
    staging.find(txn_id, 5.999)
    for _ in range(2):
        error = error_from(staging.find, txn_id, 6.0)
        assert error.reason is Reason.TRANSACTION_EXPIRED
        assert "expired" in error.message
    assert len(staging) == 0


def test_a_timeout_of_zero_expires_at_once(staging):
    txn_id = staging.begin(0, 5.0)
    assert error_from(staging.stage, txn_id, OPERATION, 5.0).reason is Reason.TRANSACTION_EXPIRED


def test_sweep_drops_expired_transactions(staging, swept):
    txn_id = staging.begin(1000, 0.0)
    staging.stage(txn_id, OPERATION, 0.0)
    assert staging.bytes_staged > 0
    staging.sweep(0.999)
    assert len(staging) == 1
    staging.sweep(1.0)
    assert (len(staging), staging.bytes_staged) == (0, 0)
    assert [staged.txn_id for staged in swept] == [txn_id]


def test_committing_transaction_rejects_writes_and_cannot_expire_or_abort(staging):
    txn_id = staging.begin(1000, 0.0)
    staging.find(txn_id, 0.0).op_id = Identity(b"c" * 16, 0).take()
    assert staging.find(txn_id, 50.0).txn_id == txn_id
    assert error_from(staging.stage, txn_id, OPERATION, 0.5).reason is Reason.TRANSACTION_FINISHED
    assert error_from(staging.abort, txn_id).reason is Reason.TRANSACTION_FINISHED
    staging.sweep(50.0)
    assert len(staging) == 1
    staging.sweep(1 + limits.CALL_TIME_MS_MAX / 1000)
    assert len(staging) == 0


def test_a_committed_transaction_is_remembered_with_its_commit_ts(staging):
    txn_id = staging.begin(1000, 0.0)
    staging.committed(staging.find(txn_id, 0.0), 42)
    assert staging.commit_ts_of(txn_id) == 42
    error = error_from(staging.stage, txn_id, OPERATION, 0.0)
    assert error.reason is Reason.TRANSACTION_FINISHED
    assert "42" in error.message
    assert "not found" in error.message


def test_abort_drops_the_transaction_and_is_idempotent(staging):
    txn_id = staging.begin(1000, 0.0)
    staging.stage(txn_id, OPERATION, 0.0)
    staging.abort(txn_id)
    staging.abort(txn_id)
    staging.abort("nobody")
    assert staging.bytes_staged == 0
    assert error_from(staging.find, txn_id, 0.0).reason is Reason.TRANSACTION_NOT_FOUND


def test_open_transaction_limit(staging, monkeypatch):
    monkeypatch.setattr(limits, "OPEN_TRANSACTIONS_MAX", 3)
    first = staging.begin(1000, 0.0)
    for _ in range(2):
        staging.begin(9000, 0.0)
    assert error_from(staging.begin, 1000, 0.5).reason is Reason.OVERLOADED
    assert staging.begin(1000, 1.0) != first


def test_transaction_timeout_limit(staging):
    staging.begin(limits.STAGED_TIME_MS_MAX, 0.0)
    error = error_from(staging.begin, limits.STAGED_TIME_MS_MAX + 1, 0.0)
    assert error.limit.name == "staged_time_ms_max"


def test_operation_count_limit(staging, monkeypatch):
    monkeypatch.setattr(limits, "TRANSACTION_OPERATIONS_MAX", 2)
    txn_id = staging.begin(1000, 0.0)
    staging.stage(txn_id, OPERATION, 0.0)
    staging.stage(txn_id, OPERATION, 0.0)
    error = error_from(staging.stage, txn_id, OPERATION, 0.0)
    assert (error.limit.name, error.limit.actual) == ("transaction_operations_max", 3)
    assert len(staging.find(txn_id, 0.0).operations) == 2


def test_transaction_size_limit(staging, monkeypatch):
    monkeypatch.setattr(limits, "TRANSACTION_BYTES_MAX", 100)
    txn_id = staging.begin(1000, 0.0)
    staging.stage(txn_id, OPERATION, 0.0)
    assert error_from(staging.stage, txn_id, OPERATION, 0.0).limit.name == "transaction_bytes_max"


def test_total_staged_bytes_limit(staging, monkeypatch):
    monkeypatch.setattr(limits, "STAGED_BYTES_MAX", 100)
    staging.stage(staging.begin(1000, 0.0), OPERATION, 0.0)
    second = staging.begin(9000, 0.0)
    assert error_from(staging.stage, second, OPERATION, 0.5).reason is Reason.OVERLOADED
    staging.stage(second, OPERATION, 1.0)  # the first transaction has expired


def test_sequences_are_acknowledged_up_to_the_oldest_one_open():
    identity = Identity(b"c" * 16, 7)
    assert identity.acknowledged_through() == 0
    first, second, third = identity.take(), identity.take(), identity.take()
    assert [first.sequence, second.sequence, third.sequence] == [1, 2, 3]
    second.release()
    assert identity.acknowledged_through() == 0
    first.release()
    assert identity.acknowledged_through() == 2
    third.release()
    third.release()
    assert identity.acknowledged_through() == 3
