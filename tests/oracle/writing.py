"""Builders for operations, transactions and log entries."""

from msgspec import structs
from statehouse_server.core import codec, system_records
from statehouse_server.core.codec import EntryBody
from statehouse_server.core.feature_levels import FEATURE_LEVEL
from statehouse_server.core.model import (
    Action,
    Expectation,
    KeyRange,
    Kind,
    Metadata,
    Operation,
    Precondition,
    Submission,
    Transaction,
)

START_US = 1_700_000_000_000_000


def client_id(number):
    return number.to_bytes(16, "big")


def write(key, value=b"1", *, namespace="default", agent="a", kind=Kind.JSON, ttl_us=0):
    return Operation(namespace, agent, key, kind.value, value, ttl_us=ttl_us)


def delete(key, *, namespace="default", agent="a"):
    return Operation(namespace, agent, key, Kind.TOMBSTONE.value, b"")


def append(prefix, value=b"1", *, kind=Kind.JSON, **options):
    return _action_operation(Action.APPEND, prefix, value, kind, **options)


def add(key, number, **options):
    return _action_operation(Action.ADD, key, str(number).encode(), Kind.JSON, **options)


def create(key, value=b"1", *, kind=Kind.JSON, **options):
    return _action_operation(Action.CREATE, key, value, kind, **options)


def attach(key, value, attachment, *, kind=Kind.JSON, **options):
    operation = _action_operation(Action.ATTACH, key, value, kind, **options)
    return structs.replace(operation, attachment=attachment)


def touch(key, **options):
    return _action_operation(Action.TOUCH, key, b"", Kind.TOMBSTONE, **options)


def _action_operation(action, key, value, kind, *, namespace="default", agent="a", ttl_us=0):
    return Operation(namespace, agent, key, kind.value, value, action.value, ttl_us)


def expect(key, expectation, number=0, *, namespace="default", agent="a"):
    return Precondition(namespace, agent, key, expectation.value, number)


def version_is(key, number, **names):
    return expect(key, Expectation.VERSION, number, **names)


def read_range(
    prefix, *, after="", last="", reverse=False, commit_ts=0, namespace="default", agent="a"
):
    return KeyRange(namespace, agent, prefix, after, last, reverse, commit_ts)


def system_operation(record, *, namespace="default", agent="a"):
    return system_records.operation_of(namespace, agent, record)


def transaction(
    *operations, client=1, sequence, preconditions=(), metadata=None, txn_id="t", ranges=()
):
    return Transaction(
        client_id(client),
        sequence,
        txn_id,
        tuple(operations),
        tuple(preconditions),
        metadata or Metadata(),
        tuple(ranges),
    )


def submission(txn, *, born_at=0, acknowledged=0, user="", **fields):
    encoded = codec.encode_transaction(txn)
    return codec.encode_submission(Submission(born_at, acknowledged, encoded, user, **fields))


def entry_body(*submissions, at_us=START_US, erases=False, trims=False):
    return EntryBody(at_us, tuple(submissions), FEATURE_LEVEL, b"s" * 32, erases, trims)


class Writer:
    """Assigns the sequence numbers of one client."""

    def __init__(self, client=1):
        self.client = client
        self.sequence = 0

    def submit(
        self, *operations, preconditions=(), acknowledged=0, born_at=0, read_at=0, **options
    ):
        self.sequence += 1
        txn = transaction(
            *operations,
            client=self.client,
            sequence=self.sequence,
            preconditions=preconditions,
            **options,
        )
        return submission(txn, born_at=born_at, acknowledged=acknowledged, read_at=read_at)
