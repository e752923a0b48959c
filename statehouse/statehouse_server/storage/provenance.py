"""Finds which version set each field of a value, and which commits led to a commit."""

from collections.abc import Callable, Iterator
from typing import Final, Generic, NamedTuple, TypeVar

import msgspec
from statehouse._shared.replicated import markers

from statehouse_server.core import system_records
from statehouse_server.core.model import (
    EventBody,
    EventOperationRow,
    Expectation,
    KeyRange,
    Kind,
    Metadata,
    Observation,
    Precondition,
)

Version = TypeVar("Version")

_JSON = Kind.JSON.value
_DECODE_ERRORS = (msgspec.MsgspecError, UnicodeError, RecursionError)
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode = msgspec.json.Decoder().decode
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def fields_of(kind: int, value: bytes) -> dict[str, bytes] | None:
    """Returns the JSON text of each top-level field, in order; None if not a JSON object."""
    if kind != _JSON:
        return None
    try:
        return {name: bytes(text) for name, text in _decode_fields(value).items()}
    except _DECODE_ERRORS:
        return None


def json_equal(text: bytes, other: bytes) -> bool:
    """Compares two JSON texts by their values."""
    if text == other:
        return True
    try:
        return _encode_sorted(_decode(text)) == _encode_sorted(_decode(other))
    except _DECODE_ERRORS:
        return False


class FieldOrigins(Generic[Version]):
    """Finds the version that set each field of a value, given older versions newest first."""

    def __init__(self, kind: int, value: bytes, version: Version) -> None:
        self._value = value
        self._fields = fields_of(kind, value) or {}
        self._unresolved = dict(self._fields)
        self._oldest = version
        self._set_by: dict[str, Version] = {}
        self.uncertain: frozenset[str] = frozenset()
        """The fields that an older version than the one in `result` may have set."""

    @property
    def complete(self) -> bool:
        """Whether the origin of every field is known."""
        return not self._unresolved

    def add_older(self, kind: int, value: bytes, version: Version) -> None:
        """Compares with the version before the last one given."""
        if kind == Kind.LARGE:
            # The node does not parse large values, so the origins of these fields are unknown.
            self._fields = {
                name: self._fields[name] for name in self._fields if name in self._set_by
            }
            self._unresolved.clear()
        elif kind != _JSON or value != self._value:
            older = fields_of(kind, value) or {}
            for name, text in list(self._unresolved.items()):
                if name not in older or not json_equal(text, older[name]):
                    self._set_by[name] = self._oldest
                    del self._unresolved[name]
        self._oldest = version

    def give_up(self) -> None:
        """Notes that there are older versions, which will not be compared."""
        self.uncertain = frozenset(self._unresolved)

    def result(self) -> list[tuple[str, Version]]:
        """Returns each field, in order, with its version: the oldest given if none changed it."""
        return [(name, self._set_by.get(name, self._oldest)) for name in self._fields]


_KEYS_MAX: Final = 16
"""The limit on keys tracked per commit; beyond that, all its writes are considered."""


class Cause(NamedTuple):
    """A commit that led to another one."""

    commit_ts: int
    distance: int
    keys: frozenset[str]
    """The keys that later commits read from it; empty for all that it wrote."""


class CauseSearch:
    """Breadth-first search from one commit back through its causes."""

    def __init__(self, start: int, key: str, limit: int) -> None:
        """`limit` is the maximum number of commits that `next` returns."""
        self._remaining = limit
        self._visited = {start}
        self._frontier: list[tuple[int, frozenset[str]]] = [(start, frozenset([key]))]
        self._next_frontier: dict[int, set[str] | None] = {}
        self._distance = 0

    def next(self) -> Cause | None:
        """Returns the next commit; None at the end."""
        if not self._remaining:
            return None
        if not self._frontier:
            # Within one distance the latest commits come first; drop those beyond the limit.
            self._prune()
            self._frontier = [
                (ts, frozenset(keys or ())) for ts, keys in sorted(self._next_frontier.items())
            ]
            if not self._frontier:
                return None
            self._visited.update(self._next_frontier)
            self._next_frontier = {}
            self._distance += 1
        self._remaining -= 1
        commit_ts, keys = self._frontier.pop()
        return Cause(commit_ts, self._distance, keys)

    def add(self, commit_ts: int, key: str | None = None) -> None:
        """Adds a cause of the last returned commit; `key` is what was read, None for all."""
        if commit_ts in self._visited:
            return
        keys = self._next_frontier.setdefault(commit_ts, set())
        if keys is not None:
            if key is None or len(keys) == _KEYS_MAX:
                self._next_frontier[commit_ts] = None
            else:
                keys.add(key)
        if len(self._next_frontier) > 2 * self._remaining:
            self._prune()

    def _prune(self) -> None:
        newest = sorted(self._next_frontier)[-self._remaining :] if self._remaining else []
        self._next_frontier = {commit_ts: self._next_frontier[commit_ts] for commit_ts in newest}


def observations_of(body: EventBody) -> Iterator[Observation]:
    """Yields an event's recorded but unchecked reads, except any that claim to read the future."""
    for observation in () if body.provenance is None else body.provenance.observations:
        if observation.read_at < body.commit_ts:
            yield observation


def agent_writes(body: EventBody) -> list[int]:
    """Returns the indexes of the operations on agents: not those on cursors, rules or users."""
    return [
        index
        for index, row in enumerate(body.operations)
        if not row.agent_id.startswith(system_records.PREFIX)
    ]


def is_readable_refusal(
    body: EventBody, metadata: Metadata, may_read: Callable[[str, str], bool]
) -> bool:
    """Whether a commit changed no key, and a caller may read every agent that it involves.

    No written key makes such a commit visible, so it belongs to those who may see its inputs.
    """
    written = [body.operations[index] for index in agent_writes(body)]
    if any(_changes_keys(row) for row in written):
        return False
    conditions = [
        row
        for row in body.preconditions
        if row.expectation == Expectation.VERSION
        and not system_records.is_system_record(row.agent_id, row.key)
    ]
    reads: list[Observation | Precondition | KeyRange] = [*conditions, *body.ranges]
    reads += observations_of(body)
    if not reads:
        # A search without hits names no agent, so only a reader of all namespaces sees its commit.
        return not body.operations and may_read("", "")
    agents = {(row.namespace, row.agent_id) for row in reads}
    agents.update((row.namespace, row.agent_id) for row in written)
    if markers.SEARCHED_AT in dict(metadata.extra):
        agents = {(namespace, "") for namespace, _ in agents}  # It may have searched any of them.
    return all(may_read(*agent) for agent in agents)


def _changes_keys(row: EventOperationRow) -> bool:
    is_key = not system_records.is_system_record(row.agent_id, row.key)
    return is_key or row.key in system_records.NEVER_TRIMMED


class MergeSource(NamedTuple):
    """The state that a merge read its changes from."""

    agent_id: str
    commit_ts: int


def merge_source(metadata: Metadata) -> MergeSource | None:
    """Reads a merge's source from commit metadata; None for other commits.

    Any client may write such metadata: the caller must check that the point is in the past.
    """
    extra = dict(metadata.extra)
    agent_id, point = extra.get("merge.source", ""), extra.get("merge.source_ts", "")
    if not agent_id or not point.isascii() or not point.isdigit() or len(point) > 18:
        return None
    return MergeSource(agent_id, int(point))
