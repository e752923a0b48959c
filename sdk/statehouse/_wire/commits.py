"""Encodes a CommitRequest field by field, while the transaction is filled."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.varints import varint

from statehouse._wire.requests import checked_name

if TYPE_CHECKING:
    from statehouse.models.leases import HeldLease
    from statehouse.values import Encoded


# The tag of a field is its number and its type: 0 a varint, 2 bytes with their length before.
OP_ID, OPERATION, _PRECONDITION, METADATA, _TXN_ID, RANGE = (
    bytes([number << 3 | 2]) for number in range(1, 7)
)
TXN_ID = _TXN_ID + varint(32)
"""With the length, for all ids of transactions have 32 characters."""


def place(namespace: str, agent_id: str, key: str) -> bytes:
    """The three names of a key: the first fields of an operation, a precondition and a get."""
    try:
        return _place(namespace, agent_id, key)
    except TypeError:
        # Not hashable, so not a string: the checks say which one.
        for what, name in {"namespace": namespace, "agent_id": agent_id, "key": key}.items():
            checked_name(name, what)
        raise


# Programs use the same names again and again: check and encode each once.
@lru_cache(maxsize=2048)
def _place(namespace: str, agent_id: str, key: str) -> bytes:
    return _agent(namespace, agent_id) + field(b"\x1a", checked_name(key, "key").encode())


@lru_cache(maxsize=512)
def _agent(namespace: str, agent_id: str) -> bytes:
    inside = field(b"\x0a", checked_name(namespace, "namespace").encode())
    return inside + field(b"\x12", checked_name(agent_id, "agent_id").encode())


def operation(place: bytes, value: Encoded | None, ttl_us: int = 0, action: int = 0) -> bytes:
    """A write, or (None) a delete, as a field of the request."""
    if value is None:
        return field(OPERATION, place)
    if ttl_us:
        # Fields may come in any order.
        place += b"\x38" + varint(ttl_us)
    if action:
        place += b"\x30" + varint(action)
    data, is_json = value
    size = varint(len(data))
    inside = 1 + len(size) + len(data)
    whole = varint(inside)
    length = varint(len(place) + 1 + len(whole) + inside)
    kind = b"\x0a" if is_json else b"\x12"
    return b"".join((OPERATION, length, place, b"\x22", whole, kind, size, data))


def expects_version(place: bytes, version: int) -> bytes:
    """A precondition: the key has this version."""
    return field(_PRECONDITION, place + b"\x20" + varint(version))


def expects_absent(place: bytes) -> bytes:
    """A precondition: the key holds no value."""
    return field(_PRECONDITION, place + b"\x28\x01")


def expects_unchanged_since(place: bytes, commit_ts: int) -> bytes:
    """A precondition: no later commit touched the key."""
    return field(_PRECONDITION, place + b"\x30" + varint(commit_ts))


def earliest_read(commit_ts: int) -> bytes:
    """The `read_at` field of the request."""
    return b"\x38" + varint(commit_ts)


def expects_lease(lease: HeldLease) -> bytes:
    """A precondition: this lease still lasts."""
    message = state.Precondition(
        namespace=lease.namespace,
        agent_id=lease.agent_id,
        key=lease.name,
        lease=lease.commit_ts,
    )
    return field(_PRECONDITION, message.SerializeToString())


def renewal(lease: HeldLease, token: int) -> bytes:
    """An operation that lets the lease go on that this commit_ts began; nothing goes beside it."""
    mark = state.Mark(lease=state.LeaseMark(name=lease.name, renew=token))
    message = state.Operation(namespace=lease.namespace, agent_id=lease.agent_id, mark=mark)
    return field(OPERATION, message.SerializeToString())


def read_at(commit_ts: int) -> bytes:
    """The point of a GetRequest, to follow the place."""
    return field(b"\x22", b"\x08" + varint(commit_ts))


def field(tag: bytes, data: bytes) -> bytes:
    """A field: its tag, its length, its bytes."""
    return b"".join((tag, varint(len(data)), data))
