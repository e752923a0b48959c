"""Finds which version set each field of a value, and which commits led to a commit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Generic, NamedTuple, TypeVar

import msgspec

from statehouse_server.core.model import Kind

if TYPE_CHECKING:
    from typing import Final

    from statehouse_server.core.model import Metadata


Version = TypeVar("Version")

_JSON = Kind.JSON.value
_UNREADABLE = (msgspec.MsgspecError, UnicodeError, RecursionError)
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode = msgspec.json.Decoder().decode
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def fields_of(kind: int, value: bytes) -> dict[str, bytes] | None:
    """Returns the JSON text of each top-level field, in order; None if this is no JSON object."""
    if kind != _JSON:
        return None
    try:
        return {name: bytes(text) for name, text in _decode_fields(value).items()}
    except _UNREADABLE:
        return None


def same(one: bytes, other: bytes) -> bool:
    """Compares two JSON texts by their values."""
    if one == other:
        return True
    try:
        return _encode_sorted(_decode(one)) == _encode_sorted(_decode(other))
    except _UNREADABLE:
        return False


class FieldOrigins(Generic[Version]):
    """Finds the version that set each field of a value; feed it the older versions one by one."""

    def __init__(self, kind: int, value: bytes, version: Version) -> None:
        self._value = value
        self._fields = fields_of(kind, value) or {}
        self._open = dict(self._fields)
        self._oldest = version
        self._set_by: dict[str, Version] = {}

    @property
    def complete(self) -> bool:
        """Whether older versions can add nothing."""
        return not self._open

    def add_older(self, kind: int, value: bytes, version: Version) -> None:
        """Compares with the version before the last one given."""
        if kind != _JSON or value != self._value:
            older = fields_of(kind, value) or {}
            for name, text in list(self._open.items()):
                if name not in older or not same(text, older[name]):
                    self._set_by[name] = self._oldest
                    del self._open[name]
        self._oldest = version

    def result(self) -> list[tuple[str, Version]]:
        """Returns each field, in order, with its version: the oldest given if none changed it."""
        return [(name, self._set_by.get(name, self._oldest)) for name in self._fields]


_KEYS_MAX: Final = 16
"""Keys remembered for one commit; with more, all that it wrote count."""


class Cause(NamedTuple):
    """A commit that led to another one."""

    commit_ts: int
    distance: int
    keys: frozenset[str]
    """The keys that later commits had read of it; empty: all that it wrote counts."""


class CauseSearch:
    """Walks from one commit back to its causes: nearest first, each commit once."""

    def __init__(self, start: int, key: str, limit: int) -> None:
        """limit: the most commits that `next` returns."""
        self._room = limit
        self._known = {start}
        self._here: list[tuple[int, frozenset[str]]] = [(start, frozenset([key]))]
        self._beyond: dict[int, set[str] | None] = {}
        self._distance = 0

    def next(self) -> Cause | None:
        """Returns the next commit; None at the end."""
        if not self._room:
            return None
        if not self._here:
            # The latest commits of one distance come first; there is room for no others.
            self._prune(self._room)
            self._here = [(ts, frozenset(keys or ())) for ts, keys in sorted(self._beyond.items())]
            if not self._here:
                return None
            self._known.update(self._beyond)
            self._beyond = {}
            self._distance += 1
        self._room -= 1
        commit_ts, keys = self._here.pop()
        return Cause(commit_ts, self._distance, keys)

    def add(self, commit_ts: int, key: str | None = None) -> None:
        """Adds a cause of the commit returned last; key: what had been read, None: everything."""
        if commit_ts in self._known:
            return
        keys = self._beyond.setdefault(commit_ts, set())
        if keys is not None:
            if key is None or len(keys) == _KEYS_MAX:
                self._beyond[commit_ts] = None
            else:
                keys.add(key)
        if len(self._beyond) > 2 * self._room:
            self._prune(self._room)

    def _prune(self, count: int) -> None:
        newest = sorted(self._beyond)[-count:] if count else []
        self._beyond = {commit_ts: self._beyond[commit_ts] for commit_ts in newest}


class MergeSource(NamedTuple):
    """The state that a merge brought over."""

    agent_id: str
    commit_ts: int


def merge_source(metadata: Metadata) -> MergeSource | None:
    """Reads what a merge says about its source; None for other commits.

    Any client may write such metadata: the caller must check that the point lies in the past.
    """
    extra = dict(metadata.extra)
    agent_id, point = extra.get("merge.source", ""), extra.get("merge.source_ts", "")
    if not agent_id or not point.isascii() or not point.isdigit() or len(point) > 18:
        return None
    return MergeSource(agent_id, int(point))
