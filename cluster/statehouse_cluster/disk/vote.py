"""Stores the node's current term and its vote in that term.

A node that lost its vote could vote twice in one term and elect two leaders. The file is therefore
replaced atomically and durably, and an unreadable file is treated as corruption, not as "no vote".
"""

import struct
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from statehouse_cluster.disk.files import Files, read_file, write_durably
from statehouse_cluster.disk.record import JournalCorruptError

VOTE_NAME = "vote"
TERM_MAX = 2**64 - 1

_MAGIC = b"SHvote\r\n"
_FORMAT_VERSION = 1
_FIELDS = struct.Struct("<8sIQB")
"""Magic, format version, term, has-voted flag; followed by the candidate's name and a CRC."""
_CHECKSUM_BYTES = 4


class Vote(NamedTuple):
    """The current term, and the member this node voted for in it, or None."""

    term: int
    name: str | None


def store_vote(files: Files, directory: Path, vote: Vote) -> None:
    """Store the vote durably."""
    name = b"" if vote.name is None else vote.name.encode()
    body = _FIELDS.pack(_MAGIC, _FORMAT_VERSION, vote.term, vote.name is not None) + name
    write_durably(files, directory / VOTE_NAME, body + crc32(body).to_bytes(4, "little"))


def load_vote(files: Files, directory: Path) -> Vote:
    """Load the vote. Raises JournalCorruptError unless the file is as `store_vote` wrote it."""
    path = directory / VOTE_NAME
    data = read_file(files, path)
    if len(data) < _FIELDS.size + _CHECKSUM_BYTES:
        raise JournalCorruptError(path, 0, f"the file is too short, {len(data)} bytes")
    magic, version, term, voted = _FIELDS.unpack_from(data)
    if magic != _MAGIC:
        raise JournalCorruptError(path, 0, "invalid vote file header")
    if version != _FORMAT_VERSION:
        raise JournalCorruptError(
            path,
            len(_MAGIC),
            f"unsupported format version {version} (expected {_FORMAT_VERSION}); use the release "
            "that wrote it",
        )
    body, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    if crc32(body).to_bytes(4, "little") != checksum:
        raise JournalCorruptError(path, 0, "the term and vote do not match their checksum")
    try:
        return Vote(term, body[_FIELDS.size :].decode() if voted else None)
    except UnicodeDecodeError:
        raise JournalCorruptError(path, _FIELDS.size, "the candidate's name is not UTF-8") from None
