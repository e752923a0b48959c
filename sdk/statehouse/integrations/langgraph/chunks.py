"""Cuts serialized values into pieces, so that one that grew is stored by what is new.

Items that are added to a list are serialized behind those before, whatever channel holds it. So its
earlier pieces stay as they are; only the length, with which it begins, is another one.
"""

from __future__ import annotations

from hashlib import blake2b
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

PIECE_BYTES_MAX: Final = 960_000
"""A value of Statehouse may have 1 MiB, and three of these fit into one transaction."""

PIECE_BYTES_MIN: Final = 2048
"""A shorter last piece is written again together with what follows it, or reads would take long."""

_NUMBERS: Final = frozenset(range(0xCA, 0xD4))
"""What a number of more than one byte begins with in msgpack."""

_LENGTH_BYTES: Final = {0xC4: 2, 0xC5: 3, 0xC6: 5, 0xD9: 2, 0xDA: 3, 0xDB: 5} | {
    0xDC: 3,
    0xDD: 5,
    0xDE: 3,
    0xDF: 5,
    **dict.fromkeys(range(0x80, 0xC0), 1),
}
"""Of what begins with a length in msgpack, by its first byte: lists, objects, text and bytes."""


class Piece(NamedTuple):
    """A piece of a value, which is never empty."""

    stem: str
    """What its key ends with, if it was written before the commit that names it."""
    size_bytes: int
    digest: bytes


class Value(NamedTuple):
    """A serialized value without the bytes of its pieces."""

    kind: str
    begin: bytes
    """The bytes before the first piece."""
    pieces: tuple[Piece, ...]

    def keys(self, channel: str) -> list[str]:
        """The keys of its pieces, in order."""
        return [f"{channel}/{place:06}{piece.stem}" for place, piece in enumerate(self.pieces)]

    def told(self) -> list[Any]:
        """What a checkpoint says of it, as JSON."""
        stems = groupby(piece.stem for piece in self.pieces)
        return [self.kind, self.begin.hex(), [[stem, len(list(some))] for stem, some in stems]]


def cut(kind: str, data: bytes, before: Value | None, stem: str = "") -> tuple[Value, list[bytes]]:
    """The value in pieces, and the bytes of the new ones, which are the last.

    before: what is stored of its channel. stem: what the keys of new pieces end with.
    """
    if len(data) < 2 or (kind == "msgpack" and data[0] in _NUMBERS):
        # Numbers and what is empty lie in the checkpoint; whatever may have to be erased does not.
        return Value(kind, data, ()), []
    length_bytes = _LENGTH_BYTES.get(data[0], 0) if kind == "msgpack" else 0
    rest, at = memoryview(data)[length_bytes:], 0
    pieces: list[Piece] = []
    for piece in () if before is None else before.pieces:
        if _digest(rest[at : at + piece.size_bytes]) != piece.digest:
            break
        pieces.append(piece)
        at += piece.size_bytes
    if pieces and at < len(rest) and pieces[-1].size_bytes < PIECE_BYTES_MIN:
        at -= pieces.pop().size_bytes
    new = [bytes(rest[start : start + PIECE_BYTES_MAX]) for start in _starts(at, len(rest))]
    pieces += [Piece(stem, len(one), _digest(one)) for one in new]
    return Value(kind, data[:length_bytes], tuple(pieces)), new


def told_keys(channel: str, told: list[Any]) -> list[str]:
    """The keys of a value's pieces, as a checkpoint tells them."""
    stems = (stem for stem, count in told[2] for _ in range(count))
    return [f"{channel}/{place:06}{stem}" for place, stem in enumerate(stems)]


def joined(told: list[Any], keys: list[str], parts: list[bytes]) -> tuple[Value, bytes]:
    """A value as `cut` describes it, and its bytes, from those of its pieces."""
    kind, begin = told[0], bytes.fromhex(told[1])
    pieces = [
        Piece(key.rpartition("/")[2][6:], len(part), _digest(part))
        for key, part in zip(keys, parts, strict=True)
    ]
    return Value(kind, begin, tuple(pieces)), b"".join([begin, *parts])


def _starts(start: int, end: int) -> Iterator[int]:
    return iter(range(start, end, PIECE_BYTES_MAX))


def _digest(data: bytes | memoryview) -> bytes:
    return blake2b(data, digest_size=16).digest()
