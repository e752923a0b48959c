"""The rows of `Table.ATTRIBUTE_INDEX`, an inverted index from attributes to agents.

    0x00                                      -> the key of the hash
    0x01, namespace, agent                    -> the agent's `Entry`
    0x02, term, sort key, commit_ts, agent id -> nothing (a posting)

Both numbers of a posting are inverted, so a term lists its agents newest first. A term is a keyed
hash, so the table holds no text that an erasure would have to remove. An agent has a term for each
of its pairs, for each directory of its name, and for each ancestor through which it inherits its
attributes. See docs/design/state-machine.md#agent-attributes.
"""

from collections.abc import Iterable
from hashlib import blake2b
from struct import Struct as Packed
from typing import Final

from msgspec import Struct, msgpack

from statehouse_server.core.attributes import SORT_KEY_MAX, Pair
from statehouse_server.core.codec import decoded
from statehouse_server.core.keys import namespace_of, terminated

SECRET: Final = b"\x00"
ENTRIES: Final = b"\x01"
POSTINGS: Final = b"\x02"

_TERM_BYTES: Final = 16
_DIRECTORY_DEPTH_MAX: Final = 3
_ORDER: Final = Packed(">QQ")
_U64_MAX: Final = 2**64 - 1


class Entry(Struct, frozen=True, array_like=True, gc=False):
    """An indexed agent: its place in the order, the record with its attributes, and its terms."""

    sort_key: int
    commit_ts: int
    committed_at_us: int
    version: int
    ancestors: tuple[bytes, ...]
    """The keys of the agents through which it inherits the record; the last one stores it."""
    terms: tuple[bytes, ...]

    def position(self, agent_id: str) -> bytes:
        return position(self.sort_key, self.commit_ts, agent_id)

    def postings(self, agent_id: str) -> list[bytes]:
        suffix = self.position(agent_id)
        return [term + suffix for term in self.terms]


encode_entry = msgpack.Encoder().encode
_decode_entry = msgpack.Decoder(Entry).decode


def decode_entry(row: bytes) -> Entry:
    return decoded(_decode_entry, row, "attribute index entry")


def position(sort_key: int, commit_ts: int = _U64_MAX, agent_id: str = "") -> bytes:
    """The part of a posting after its term; by default, just before all with this sort key."""
    return _ORDER.pack(SORT_KEY_MAX - sort_key, _U64_MAX - commit_ts) + agent_id.encode()


def agent_id_at(position: bytes) -> str:
    return position[_ORDER.size :].decode()


def directories(name: str) -> list[str]:
    """Returns the indexed prefixes of a name: "", and the first few that end with a slash."""
    parts = name.split("/", _DIRECTORY_DEPTH_MAX)[:-1]
    return ["", *["/".join(parts[: count + 1]) + "/" for count in range(len(parts))]]


class Terms:
    """Computes the terms of one namespace. Each is the key prefix of its postings."""

    def __init__(self, secret: bytes, namespace: bytes) -> None:
        self._hash = blake2b(namespace, key=secret, digest_size=_TERM_BYTES)

    @classmethod
    def around(cls, secret: bytes, agent: bytes) -> "Terms":
        """The terms of the namespace of an agent, given its key."""
        return cls(secret, namespace_of(agent))

    def of_pairs(self, pairs: Iterable[Pair]) -> list[bytes]:
        return [self._term(b"p" + terminated(name) + value.encode()) for name, value in pairs]

    def of_directory(self, directory: str) -> bytes:
        return self._term(b"d" + directory.encode())

    def of_ancestor(self, agent: bytes) -> bytes:
        return self._term(b"a" + agent)

    def _term(self, text: bytes) -> bytes:
        digest = self._hash.copy()
        digest.update(text)
        return POSTINGS + digest.digest()
