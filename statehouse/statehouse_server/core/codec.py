"""Encodes rows, log entries and events as canonical bytes, and hashes them."""

from __future__ import annotations

from hashlib import blake2b, sha256
from itertools import count
from struct import Struct as Packed
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from statehouse_server.core.feature_levels import FEATURE_LEVEL, outdated
from statehouse_server.core.model import EventBody, Origin, Rejected, Submission, Transaction

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any, Final


HASH_BYTES = 32
GENESIS = bytes(HASH_BYTES)
"""The hash before the first event."""

SEED_BYTES = 32
SALT_BYTES = 16
_FINGERPRINT_BYTES = 16


def fingerprint(transaction: bytes) -> bytes:
    """Hashes a transaction to 16 bytes: retries of one op id must have the same."""
    return sha256(transaction).digest()[:_FINGERPRINT_BYTES]


def value_digest(value: bytes) -> bytes:
    """Hashes a value behind its salt; an event holds this hash, not the value."""
    return sha256(value).digest()


def event_hash(previous: bytes, body: bytes) -> bytes:
    """Hashes an event together with the hash of the previous one.

    From feature level 2 on the body counts by its own hash. So 32 bytes prove an event that a
    reader may not see, or that is no longer kept.
    """
    if not body.startswith(_EVENT_FORMAT_1):
        body = sha256(body).digest()
    return sha256(previous + body).digest()


STORE_FORMAT: Final = 4
_GROUP_FORMAT_1, _GROUP_FORMAT = b"\x01", b"\x02"
_EVENT_FORMAT_1: Final = b"\x01"
_EVENT_FORMAT: Final = b"\x02"
_EVENT_FORMATS: Final = (_EVENT_FORMAT, _EVENT_FORMAT_1)
_EVENT_FIELDS_1: Final = 8
"""The fields of an `EventBody` that events of feature level 1 have."""


class CodecError(Exception):
    """Bytes that cannot be decoded; the text says which and why."""


class Group(Struct, frozen=True, array_like=True, gc=False):
    """One log entry: the leader's clock and the encoded submissions that share the entry."""

    committed_at_us: int
    submissions: tuple[bytes, ...]
    level: int = 1
    """The feature level that the cluster has from this entry on."""
    seed: bytes = b""
    """Random; the salts of the entry's values come from it."""
    erases: bool = False
    """Whether the entry does a step of the erasures under way."""
    trims: bool = False
    """Whether the entry trims a part of what the rules of retention do not keep."""

    @property
    def is_alone(self) -> bool:
        """Whether the entry shares no apply with others."""
        return self.erases or self.trims


class Head(Struct, frozen=True, array_like=True, gc=False):
    """The end of history, on which the next group builds."""

    commit_ts: int = 0
    committed_at_us: int = 0
    chain_hash: bytes = GENESIS
    sessions_floor: int = 0
    """Clients without a session that started before this commit_ts are refused."""
    receipts_from: int = 0
    """The log index from which on there may be groups of receipts."""
    level: int = 1
    """The feature level: the rules by which entries are applied."""
    claims: int = 0
    """The number of agents that somebody has claimed."""
    removals: int = 0
    """The number of agents that were removed."""
    version: int = 0
    """The highest version that any key has."""
    erasures: int = 0
    """The number of erasures under way."""
    erased: tuple[int, int] = (0, 0)
    """The last erasure that was completed: its commit_ts, and the log index that did it."""
    rules: int = 0
    """The number of rules of retention."""
    trimmed: int = 0
    """Up to this commit_ts, events or values may be trimmed."""
    access: tuple[int, int, int] = (0, 0, 0)
    """The last change of users or roles; the admins; those with a token that lasts."""


class State(Struct, frozen=True, array_like=True, gc=False):
    """The row with the last applied position and the end of history."""

    index: int
    term: int
    head: Head
    origin: Origin = Origin()


Latest = tuple[int, int, int, int]
"""The last version of a key: version, commit_ts, kind, committed_at_us."""


RejectedReceipt = tuple[bytes, Rejected]
"""The fingerprint of a refused transaction, and its answer."""

Receipt = int | RejectedReceipt
"""The outcome of an op id: its commit_ts, or the refusal."""


class Receipts(Struct, frozen=True, array_like=True, gc=False):
    """The receipts of one client from one log entry, by sequence."""

    committed: dict[int, int]
    """The commit_ts; the event has the rest of the answer."""
    refused: dict[int, RejectedReceipt]

    def get(self, sequence: int) -> Receipt | None:
        return self.committed.get(sequence) or self.refused.get(sequence)


GroupAge = tuple[int, int]
"""When a log entry with receipts was committed, and the last commit_ts after it."""


GroupClients = dict[bytes, int]
"""The clients with receipts from one log entry, each with its highest sequence."""


class Session(Struct, array_like=True, gc=False):
    """The state kept for a client; sessions.py explains it."""

    acknowledged: int
    """The client will not ask again about sequences up to this one."""
    expired: int
    """The highest sequence whose receipt has expired."""
    highest: int
    """The highest sequence ever answered."""
    last_index: int
    """The log index of the client's newest receipt."""


_encode = msgspec.msgpack.Encoder().encode
_decode_group = msgspec.msgpack.Decoder(Group).decode
_decode_submission = msgspec.msgpack.Decoder(Submission).decode
_decode_transaction = msgspec.msgpack.Decoder(Transaction).decode
_decode_event = msgspec.msgpack.Decoder(EventBody).decode
_decode_receipts = msgspec.msgpack.Decoder(Receipts).decode
_decode_group_clients = msgspec.msgpack.Decoder(GroupClients).decode
_decode_session = msgspec.msgpack.Decoder(Session).decode
_decode_state = msgspec.msgpack.Decoder(State).decode

# What msgspec raises for malformed bytes, and what Python adds for text and nesting.
_MALFORMED = (msgspec.MsgspecError, UnicodeError, RecursionError, OverflowError, ValueError)


def decoded(decode: Any, data: bytes, what: str) -> Any:
    try:
        return decode(data)
    except _MALFORMED as error:
        raise CodecError(f"malformed {what}: {error}") from None


def encode_transaction(transaction: Transaction) -> bytes:
    """Encodes a transaction; a retry must have the same bytes."""
    return _encode(transaction)


def decode_transaction(data: bytes) -> Transaction:
    # Inlined `decoded`, as below: each commit passes here.
    try:
        return _decode_transaction(data)
    except _MALFORMED as error:
        raise CodecError(f"malformed transaction: {error}") from None


def encode_submission(submission: Submission) -> bytes:
    """Encodes the command that a node proposes."""
    if submission.read_at:
        return _encode(submission)
    # Most transactions read nothing, and keep the encoding of earlier feature levels.
    return _encode(msgspec.structs.astuple(submission)[:-1])


def decode_submission(data: bytes) -> Submission:
    try:
        return _decode_submission(data)
    except _MALFORMED as error:
        raise CodecError(f"malformed submission: {error}") from None


def encode_group(group: Group) -> bytes:
    """Builds the payload of a log entry."""
    return _GROUP_FORMAT + _encode(group)


def decode_group(payload: bytes) -> Group:
    form = payload[:1]
    if form not in (_GROUP_FORMAT_1, _GROUP_FORMAT):
        raise CodecError(
            f"log entry of unknown format {form.hex() or 'none'}; this program knows 01 and 02 "
            "only: run the version that wrote it"
        )
    group: Group = decoded(_decode_group, payload[1:], "group")
    if group.committed_at_us < 0:
        raise CodecError(f"malformed group: committed_at is {group.committed_at_us}")
    if group.level > FEATURE_LEVEL:
        raise CodecError(outdated(group.level))
    if (form == _GROUP_FORMAT_1) != (group.level == 1) or len(group.seed) not in (0, SEED_BYTES):
        raise CodecError(f"malformed group: level {group.level}, {len(group.seed)} bytes of seed")
    return group


def salts(seed: bytes) -> Iterator[bytes]:
    """Yields the salts of an entry's values; without the seed nobody can tell them."""
    for number in count():
        block = blake2b(number.to_bytes(8, "big"), key=seed).digest()
        yield block[:16]
        yield block[16:32]
        yield block[32:48]
        yield block[48:]


def encode_event_fields(fields: tuple[object, ...], level: int) -> bytes:
    """Encodes an event as the bytes that its hash covers; fields: those of its `EventBody`."""
    if level == 1:
        return _EVENT_FORMAT_1 + _encode(fields[:_EVENT_FIELDS_1])
    return _EVENT_FORMAT + _encode(fields)


def decode_event(row: bytes) -> EventBody:
    """Decodes an event row: its hash, then its canonical bytes."""
    if row[HASH_BYTES : HASH_BYTES + 1] not in _EVENT_FORMATS:
        raise CodecError("event row of unknown format; this program knows 01 and 02 only")
    # Inlined `decoded`: replays spend most of their time here.
    try:
        return _decode_event(row[HASH_BYTES + 1 :])
    except _MALFORMED as error:
        raise CodecError(f"malformed event row: {error}") from None


_LATEST = Packed(">QQBQ")
encode_latest = _LATEST.pack
"""version, commit_ts, kind, committed_at_us -> row."""


def decode_latest(row: bytes) -> Latest:
    if len(row) != _LATEST.size:
        raise CodecError(f"malformed latest row: {len(row)} bytes")
    latest: Latest = _LATEST.unpack(row)
    return latest


_RECORD = Packed(">BQ")
RECORD_HEADER_BYTES: Final = _RECORD.size
_SALTED: Final = 0x80
_ERASED: Final = 0x40
ERASED: Final = b"erased"
"""Stands for an erased value. Compare with `is`: others may write the same bytes."""
TRIMMED: Final = 0x20
"""The kind of a trimmed version, which may stand for later ones, too."""
TRIMMED_VALUE: Final = b"trimmed"
"""Stands for a trimmed value, as `ERASED` does for an erased one."""


class _Omitted(bytes):
    """Has its own identity, which `b""` has not."""


OMITTED: Final = _Omitted()
"""Stands for a value that was not read. Compare with `is`: a stored value may be empty, too."""


def encode_record_header(kind: int, committed_at_us: int, *, salted: bool) -> bytes:
    """Encodes the start of a record row; the salt follows if there is one, then the value.

    Deletes have neither. The digest in the event covers all that follows.
    """
    return _RECORD.pack(kind | _SALTED if salted and kind else kind, committed_at_us)


_KINDS: Final = (b"\x00", b"\x01", b"\x02"), (b"\x00", b"\x81", b"\x82")
"""The first byte of a record row by kind, without and with a salt."""


def encode_record_headers(committed_at_us: int, *, salted: bool) -> tuple[bytes, ...]:
    """Encodes the start of a record row for each kind."""
    time_us = committed_at_us.to_bytes(8, "big")
    return tuple([kind + time_us for kind in _KINDS[salted]])


def decode_record_header(row: bytes) -> tuple[int, int]:
    """Returns kind, or `TRIMMED`, and committed_at_us; an erased value counts as a delete."""
    if len(row) < RECORD_HEADER_BYTES:
        raise CodecError(f"malformed record row: {len(row)} bytes")
    kind, committed_at_us = _RECORD.unpack_from(row)
    if kind & (_ERASED | TRIMMED):
        return kind & TRIMMED, committed_at_us
    return kind & ~_SALTED, committed_at_us


def erased_record(row: bytes) -> bytes:
    """Returns what stays of a record row when its value is erased: header and digest."""
    header = bytes([row[0] | _ERASED]) + row[1:RECORD_HEADER_BYTES]
    return header + value_digest(row[RECORD_HEADER_BYTES:])


def is_erased(row: bytes) -> bool:
    """Whether the value of a record row was erased."""
    return bool(row[0] & _ERASED)


def record_summary(row: bytes) -> bytes:
    """Returns a record's header and digest, as an event tells them, also without its value."""
    if row[0] & (_ERASED | TRIMMED):
        return bytes([row[0] & ~(_ERASED | TRIMMED)]) + row[1:]
    return row[:RECORD_HEADER_BYTES] + value_digest(row[RECORD_HEADER_BYTES:])


def record_value(row: bytes) -> bytes:
    """Returns the value of a record row; `ERASED` or `TRIMMED_VALUE` itself if it has none left."""
    if row[0] & (_ERASED | TRIMMED):
        return ERASED if row[0] & _ERASED else TRIMMED_VALUE
    return row[_VALUE_AT:] if row[0] & _SALTED else row[RECORD_HEADER_BYTES:]


def record_salt(row: bytes) -> bytes:
    """Returns the salt of a record row; empty if it has none left."""
    flags = row[0] & (_SALTED | _ERASED | TRIMMED)
    return row[RECORD_HEADER_BYTES:_VALUE_AT] if flags == _SALTED else b""


_VALUE_AT: Final = RECORD_HEADER_BYTES + SALT_BYTES


def encode_receipts(receipts: Receipts) -> bytes:
    return _encode(receipts)


def decode_receipts(row: bytes) -> Receipts:
    receipts: Receipts = decoded(_decode_receipts, row, "receipts row")
    return receipts


_GROUP_AGE = Packed(">QQ")


def encode_receipt_group(age: GroupAge, clients: GroupClients) -> bytes:
    """Encodes a group's row; the age comes first, to be read without the clients."""
    return _GROUP_AGE.pack(*age) + _encode(clients)


def decode_group_age(row: bytes) -> GroupAge:
    if len(row) < _GROUP_AGE.size:
        raise CodecError(f"malformed receipt group row: {len(row)} bytes")
    age: GroupAge = _GROUP_AGE.unpack_from(row)
    return age


def decode_group_clients(row: bytes) -> GroupClients:
    clients: GroupClients = decoded(_decode_group_clients, row[_GROUP_AGE.size :], "receipt group")
    return clients


def encode_session(session: Session) -> bytes:
    return _encode(session)


def decode_session(row: bytes) -> Session:
    session: Session = decoded(_decode_session, row, "session row")
    return session


def encode_state(state: State) -> bytes:
    return _encode(state)


def decode_state(row: bytes) -> State:
    state: State = decoded(_decode_state, row, "state row")
    if len(state.head.chain_hash) != HASH_BYTES:
        raise CodecError("malformed state row: its chain hash has a wrong length")
    return state
