"""The peer wire format: frames, and Raft messages with fixed schemas. No I/O.

A frame is a u32 length, a u32 CRC-32 of the payload, and the payload; all integers are big-endian.
A message is a one-byte kind, the sender's term, and the fields of that kind. Each message has
exactly one encoding, and `decode` rejects anything else with `WireError`. Messages are dictionaries
with pysyncobj's keys; those that start with `x_` are our extensions. The only Raft rule enforced
here is that the entries in a message are consecutive. The handshake is defined in handshake.py.
"""

import re
import struct
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

FRAME_BYTES_MAX: Final = 16 * 1024 * 1024
"""Maximum size of a frame's payload."""

SNAPSHOT_ID: Final = re.compile(r"[0-9]{1,20}-[0-9]{1,20}-[0-9a-f]{8}", re.ASCII)
"""Index, term and a random suffix. Strictly validated, because it becomes a directory name."""

_FRAME_HEADER: Final = struct.Struct("!II")
_MESSAGE_PREFIX: Final = struct.Struct("!BQ")
"""The kind and the sender's term, with which every message begins."""
_APPEND_HEADER: Final = struct.Struct("!BQQQQBQQI")
_ENTRY_HEADER: Final = struct.Struct("!IQQ")
_APPEND_NUMBER: Final = 1
_APPEND_TYPE: Final = "append_entries"
_APPEND_FIELD_COUNT: Final = 8

WireEntry = tuple[bytes, int, int]
"""Payload, index and term, in pysyncobj's order."""


class WireError(Exception):
    """A malformed frame or message, or one that no correct peer would send.

    It closes the connection but never stops the node.
    """


class _Schema(NamedTuple):
    number: int
    type: str
    layout: struct.Struct
    fields: tuple[str, ...]
    """The fields after the kind and x_term. Those in `flags` are one byte, the others u64."""
    flags: frozenset[str]
    has_snapshot_id: bool


def _schema(number: int, type_: str, *fields: str, snapshot_id: bool = False) -> _Schema:
    """Build a schema. "flag:x" declares a boolean field named x."""
    layout = "".join("B" if field.startswith("flag:") else "Q" for field in fields)
    return _Schema(
        number=number,
        type=type_,
        layout=struct.Struct("!BQ" + layout),
        fields=tuple(field.removeprefix("flag:") for field in fields),
        flags=frozenset(field[5:] for field in fields if field.startswith("flag:")),
        has_snapshot_id=snapshot_id,
    )


SCHEMAS: Final = (
    _schema(
        2,
        "next_node_idx",
        "next_node_idx",
        "flag:reset",
        "flag:success",
        "x_round",
        "flag:x_has_disk_space",
        "x_clock_us",
    ),
    _schema(3, "request_vote", "term", "last_log_index", "last_log_term", "flag:x_transfer"),
    _schema(4, "response_vote", "term"),
    _schema(5, "x_reject"),
    _schema(7, "x_prevote", "next", "last_log_index", "last_log_term"),
    _schema(8, "x_prevote_ok", "next"),
    _schema(9, "x_timeout_now", "term"),
    _schema(10, "x_snap_offer", "term", "snap_index", "snap_term", "x_round", snapshot_id=True),
    _schema(11, "x_read_index", "request_id", "commit_index"),
    _schema(12, "x_read_index_ok", "request_id", "index"),
    _schema(13, "x_confirm", "x_round"),
    _schema(14, "x_confirm_ok", "x_round"),
)
_SCHEMAS_BY_TYPE: Final = {schema.type: schema for schema in SCHEMAS}
_SCHEMAS_BY_NUMBER: Final = {schema.number: schema for schema in SCHEMAS}


def encode(message: Mapping[str, Any]) -> bytes:
    """Encode a message. Raises WireError if a field is missing, unknown or out of range."""
    try:
        if message["type"] == _APPEND_TYPE:
            return _encode_append(message)
        return _encode_plain(_SCHEMAS_BY_TYPE[message["type"]], message)
    except (KeyError, TypeError, ValueError, struct.error) as error:
        raise WireError(f"cannot encode a message: {error!r}") from error


def decode(payload: bytes) -> dict[str, object]:
    """Decode a message. Raises WireError for anything that `encode` would not produce."""
    if not payload:
        raise WireError("an empty message")
    try:
        if payload[0] == _APPEND_NUMBER:
            return _decode_append(payload)
        schema = _SCHEMAS_BY_NUMBER.get(payload[0])
        if schema is None:
            raise WireError(f"unknown message kind {payload[0]}")
        return _decode_plain(schema, payload)
    except (struct.error, UnicodeDecodeError) as error:
        raise WireError(f"a message of kind {payload[0]} is malformed: {error}") from error


def term_of_append(prefix: bytes) -> int | None:
    """Return the sender's term if these are the first bytes of an append, and otherwise None."""
    if len(prefix) < _MESSAGE_PREFIX.size:
        return None
    kind, term = _MESSAGE_PREFIX.unpack_from(prefix)
    return term if kind == _APPEND_NUMBER else None


def frame(payload: bytes) -> bytes:
    """Wrap a payload in a frame. Raises WireError if it exceeds FRAME_BYTES_MAX."""
    if len(payload) > FRAME_BYTES_MAX:
        raise WireError(f"a payload of {len(payload)} bytes exceeds the limit of {FRAME_BYTES_MAX}")
    return _FRAME_HEADER.pack(len(payload), zlib.crc32(payload)) + payload


class FrameReader:
    """Splits a byte stream into payloads, buffering at most one incomplete frame.

    After a WireError the frame boundaries are lost, so the connection must be closed.
    """

    def __init__(self, bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        """The maximum payload size. The owner may raise it after admitting the peer."""
        self._buffer = bytearray()

    @property
    def buffered_bytes(self) -> int:
        """The size of the incomplete frame; 0 between frames."""
        return len(self._buffer)

    @property
    def prefix(self) -> bytes:
        """The first few bytes of the incomplete payload. No checksum has verified them yet."""
        start = _FRAME_HEADER.size
        return bytes(self._buffer[start : start + _MESSAGE_PREFIX.size])

    def feed(self, data: bytes | memoryview) -> list[bytes]:
        """Return the payloads that `data` completes. Raises WireError for an invalid frame."""
        buffer = self._buffer
        buffer += data
        payloads = []
        start = 0
        while len(buffer) - start >= _FRAME_HEADER.size:
            size, checksum = _FRAME_HEADER.unpack_from(buffer, start)
            if size > self.bytes_max:
                raise WireError(f"a frame of {size} bytes exceeds the limit of {self.bytes_max}")
            end = start + _FRAME_HEADER.size + size
            if len(buffer) < end:
                break
            with memoryview(buffer) as view:
                payload = bytes(view[start + _FRAME_HEADER.size : end])
            if zlib.crc32(payload) != checksum:
                raise WireError(f"a frame of {size} bytes has a wrong checksum")
            payloads.append(payload)
            start = end
        del buffer[:start]
        return payloads


def _encode_plain(schema: _Schema, message: Mapping[str, Any]) -> bytes:
    if len(message) != 2 + len(schema.fields) + schema.has_snapshot_id:
        raise _malformed("unknown fields")
    for name in schema.flags:
        if not isinstance(message[name], bool):
            raise _malformed(f"{name} is not a boolean")
    fields = [message[name] for name in schema.fields]
    head = schema.layout.pack(schema.number, message["x_term"], *fields)
    if not schema.has_snapshot_id:
        return head
    snapshot_id: str = message["snapshot_id"]
    return head + snapshot_id.encode()


def _decode_plain(schema: _Schema, payload: bytes) -> dict[str, object]:
    _, x_term, *values = schema.layout.unpack_from(payload)
    message: dict[str, object] = {"type": schema.type, "x_term": x_term}
    message.update(zip(schema.fields, values, strict=True))
    for name in schema.flags:
        if message[name] not in (0, 1):
            raise _malformed(f"{name} is neither 0 nor 1")
        message[name] = message[name] == 1
    tail = payload[schema.layout.size :]
    if schema.has_snapshot_id:
        snapshot_id = tail.decode()
        if SNAPSHOT_ID.fullmatch(snapshot_id) is None:
            raise _malformed("invalid snapshot ID")
        message["snapshot_id"] = snapshot_id
    elif tail:
        raise _malformed("trailing bytes")
    return message


def _encode_append(message: Mapping[str, Any]) -> bytes:
    if len(message) != _APPEND_FIELD_COUNT:
        raise _malformed("unknown fields")
    previous_index, previous_term = message["prevLogIdx"], message["prevLogTerm"]
    if (previous_index is None) != (previous_term is None):
        raise _malformed("only one of prevLogIdx and prevLogTerm is set")
    entries: Sequence[WireEntry] = message["entries"]
    parts = [
        _APPEND_HEADER.pack(
            _APPEND_NUMBER,
            message["x_term"],
            message["term"],
            message["commit_index"],
            message["x_round"],
            previous_index is not None,
            previous_index or 0,
            previous_term or 0,
            len(entries),
        )
    ]
    index_before, term_before = previous_index, previous_term or 0
    for payload, index, term in entries:
        _check_order(index_before, term_before, index, term)
        parts.append(_ENTRY_HEADER.pack(len(payload), index, term))
        parts.append(payload)
        index_before, term_before = index, term
    return b"".join(parts)


def _decode_append(payload: bytes) -> dict[str, object]:
    _, x_term, term, commit_index, x_round, has_previous, index, previous_term, count = (
        _APPEND_HEADER.unpack_from(payload)
    )
    if has_previous not in (0, 1):
        raise _malformed("the previous-entry flag is neither 0 nor 1")
    if not has_previous and (index or previous_term):
        raise _malformed("a previous entry is given but its flag is not set")
    previous_index = index if has_previous else None
    return {
        "type": _APPEND_TYPE,
        "x_term": x_term,
        "term": term,
        "commit_index": commit_index,
        "prevLogIdx": previous_index,
        "prevLogTerm": previous_term if has_previous else None,
        "entries": _decode_entries(payload, count, previous_index, previous_term),
        "x_round": x_round,
    }


def _decode_entries(
    payload: bytes, count: int, index_before: int | None, term_before: int
) -> list[WireEntry]:
    offset = _APPEND_HEADER.size
    if count * _ENTRY_HEADER.size > len(payload) - offset:
        raise _malformed("the entry count exceeds the payload")
    entries = []
    for _ in range(count):
        size, index, term = _ENTRY_HEADER.unpack_from(payload, offset)
        _check_order(index_before, term_before, index, term)
        offset += _ENTRY_HEADER.size
        content = payload[offset : offset + size]
        if len(content) != size:
            raise _malformed("truncated entry")
        entries.append((content, index, term))
        offset += size
        index_before, term_before = index, term
    if offset != len(payload):
        raise _malformed("trailing bytes")
    return entries


def _check_order(index_before: int | None, term_before: int, index: int, term: int) -> None:
    """Require a previous entry, consecutive indexes and non-decreasing terms."""
    if index_before is None:
        raise _malformed("entries without a previous entry")
    if index != index_before + 1:
        raise _malformed("entry indexes are not consecutive")
    if term < term_before:
        raise _malformed("entry terms decrease")


def _malformed(reason: str) -> WireError:
    return WireError(f"a message is malformed: {reason}")
