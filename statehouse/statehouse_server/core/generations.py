"""Encodes agent generations. Removing an agent and reusing its name starts a new one."""

from struct import Struct as Packed
from typing import NamedTuple

import msgspec

from statehouse_server.core.codec import CodecError, decoded
from statehouse_server.core.keys import Table, number_of, u64
from statehouse_server.core.view import StoredRows

_encode = msgspec.msgpack.Encoder().encode
_decode_agent = msgspec.msgpack.Decoder(tuple[int, str | None, int, int, int]).decode


class AgentGeneration(NamedTuple):
    """One generation of an agent: from its first write or fork to its removal."""

    first_commit_ts: int
    """0 if the agent was removed and its name has not been reused."""
    parent_id: str | None = None
    """Set for a fork."""
    point: int = 0
    """The fork point: the commit_ts of the parent's state that the fork starts from."""
    removed_at: int = 0
    """The commit_ts that ended the previous generation; 0 for the first."""
    version: int = 0
    """Key versions continue from here, above those of all earlier generations."""


_FORK_HEADER = Packed(">QQ")
_REUSED_NAME_FORMAT = b"\xff"


def encode_agent(generation: AgentGeneration) -> bytes:
    if generation.removed_at:
        return _REUSED_NAME_FORMAT + _encode(generation)
    if generation.parent_id is None:
        return generation.first_commit_ts.to_bytes(8, "big")
    return (
        _FORK_HEADER.pack(generation.first_commit_ts, generation.point)
        + generation.parent_id.encode()
    )


def decode_agent(row: bytes) -> AgentGeneration:
    if row.startswith(_REUSED_NAME_FORMAT):
        return AgentGeneration(*decoded(_decode_agent, row[1:], "agent row"))
    if len(row) == 8:
        return AgentGeneration(int.from_bytes(row, "big"))
    if len(row) < _FORK_HEADER.size:
        raise CodecError(f"malformed agent row: {len(row)} bytes")
    first_commit_ts, point = _FORK_HEADER.unpack_from(row)
    try:
        return AgentGeneration(first_commit_ts, row[_FORK_HEADER.size :].decode(), point)
    except UnicodeError as error:
        raise CodecError(f"malformed agent row: {error}") from None


def next_removal(rows: StoredRows, agent: bytes, commit_ts: int) -> int:
    """Returns the first stored removal of an agent after `commit_ts`, or 0."""
    row = rows.first(Table.GENERATIONS, agent + u64(commit_ts + 1))
    return number_of(row[0]) if row is not None and row[0].startswith(agent) else 0
