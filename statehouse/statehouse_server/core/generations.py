"""Encodes the lives of agents: from a first write, or a fork, to a removal."""

from __future__ import annotations

from struct import Struct as Packed
from typing import NamedTuple

import msgspec

from statehouse_server.core.codec import CodecError, decoded

_encode = msgspec.msgpack.Encoder().encode
_decode_agent = msgspec.msgpack.Decoder(tuple[int, str | None, int, int, int]).decode


class AgentGeneration(NamedTuple):
    """One life of an agent: from its first write to its removal."""

    first_commit_ts: int
    """0: it has not begun again since the removal."""
    parent_id: str | None = None
    """Of a fork."""
    point: int = 0
    """The commit_ts of the parent's state that the fork begins with."""
    removed_at: int = 0
    """The commit_ts that ended the life before; 0: this is the first."""
    version: int = 0
    """The number from which versions go on; above all that the lives before had."""


_FORK = Packed(">QQ")
_LATER_LIFE = b"\xff"


def encode_agent(facts: AgentGeneration) -> bytes:
    if facts.removed_at:
        return _LATER_LIFE + _encode(facts)
    if facts.parent_id is None:
        return facts.first_commit_ts.to_bytes(8, "big")
    return _FORK.pack(facts.first_commit_ts, facts.point) + facts.parent_id.encode()


def decode_agent(row: bytes) -> AgentGeneration:
    if row.startswith(_LATER_LIFE):
        return AgentGeneration(*decoded(_decode_agent, row[1:], "agent row"))
    if len(row) == 8:
        return AgentGeneration(int.from_bytes(row, "big"))
    if len(row) < _FORK.size:
        raise CodecError(f"malformed agent row: {len(row)} bytes")
    first_commit_ts, point = _FORK.unpack_from(row)
    try:
        return AgentGeneration(first_commit_ts, row[_FORK.size :].decode(), point)
    except UnicodeError as error:
        raise CodecError(f"malformed agent row: {error}") from None
