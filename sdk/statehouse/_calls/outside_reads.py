"""Remembers what a transaction's block has read without making it a condition.

That is the hits of its searches, and whatever it reads through the client. If the transaction then
puts or deletes such a key, the key must be unchanged, or another writer's update would be lost.

A context variable passes the block on to the client, also in the tasks that the block starts.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.ids import OpIds
from statehouse._wire import commits
from statehouse.models.state import StateResult

blocks: Final[ContextVar[tuple["OutsideReads", ...]]] = ContextVar("transactions", default=())
"""The blocks that the current code runs in, or was started by. Some may have ended."""

Agent = tuple[str, str]
"""A namespace and an agent id."""


class _Seen(NamedTuple):
    """The commit_ts at which a key was read, and its version then; 0 if that is not known."""

    commit_ts: int
    version: int = 0


class Span(NamedTuple):
    """The keys that a scan has covered, whether or not they existed."""

    prefix: str
    after: str
    last: str
    """Empty if the scan reached the end of the prefix."""
    reverse: bool
    served_at: int

    def covers(self, key: str) -> bool:
        """Return whether the scan would have shown this key."""
        if self.reverse:
            is_inside = key >= self.last and (not self.after or key < self.after)
        else:
            is_inside = key > self.after and (not self.last or key <= self.last)
        return is_inside and key.startswith(self.prefix)


class OutsideReads:
    """The reads of one transaction. `client` is the `OpIds` of its session while its block runs."""

    __slots__ = ("_keys", "_overwritten", "_spans", "client")

    def __init__(self) -> None:
        self.client: OpIds | None = None
        self._keys: dict[bytes, _Seen] = {}
        self._spans: dict[Agent, list[Span]] = {}
        self._overwritten: list[bytes] = []

    def enter(self, client: OpIds) -> None:
        """Begin to follow the reads that this client makes in the current context."""
        self.client = client
        blocks.set((*blocks.get(), self))

    def leave(self) -> None:
        """Stop following, in every context that has inherited the block."""
        self.client = None
        blocks.set(tuple(filter(_is_open, blocks.get())))

    def note_records(self, agent: Agent, records: Iterable[StateResult]) -> None:
        """Record the reads of single keys. The first read of a key counts."""
        for record in records:
            address = commits.key_address(*agent, record.key)
            if self._seen(address) is None:
                self._keys[address] = _Seen(record.served_at, record.version)

    def note_span(self, agent: Agent, span: Span) -> None:
        """Record a scan, or a listing of keys."""
        self._spans.setdefault(agent, []).append(span)

    def note_overwrite(self, address: bytes) -> None:
        """Record that the transaction puts or deletes a key."""
        if (self._keys or self._spans) and self._seen(address) is not None:
            self._overwritten.append(address)

    def note_own_commit(
        self, operations: Sequence[state.Operation], response: state.CommitResponse
    ) -> None:
        """Accept what the block has committed through the client, which is no conflict."""
        for operation, version in zip(operations, response.versions, strict=False):
            agent = operation.namespace, operation.agent_id
            if operation.system_change.WhichOneof("kind") in ("erasure", "removal"):
                self._forget(agent)
            elif operation.key and operation.action != state.ACTION_TOUCH:
                address = commits.key_address(*agent, operation.key)
                seen = self._seen(address)
                # A gap in the versions is another writer's update, which must still conflict.
                if seen is not None and seen.version in (0, version - 1):
                    self._keys[address] = _Seen(response.commit_ts, version)

    def conditions(self) -> Iterator[bytes]:
        """Yield the preconditions that the transaction's commit needs."""
        for address in self._overwritten:
            if (seen := self._seen(address)) is not None:
                yield commits.expects_unchanged_since(address, seen.commit_ts)

    def _seen(self, address: bytes) -> _Seen | None:
        if (seen := self._keys.get(address)) is not None or not self._spans:
            return seen
        # The encoded namespace, agent id and key are already a valid GetRequest.
        names = state.GetRequest.FromString(address)
        spans = self._spans.get((names.namespace, names.agent_id), ())
        return next((_Seen(span.served_at) for span in spans if span.covers(names.key)), None)

    def _forget(self, agent: Agent) -> None:
        self._spans.pop(agent, None)
        start = commits.agent_address(*agent)
        self._keys = {key: seen for key, seen in self._keys.items() if not key.startswith(start)}


def note_records(client: OpIds, agent: Agent, records: Sequence[StateResult]) -> None:
    """Tell the current blocks of a client that it has read the present value of some keys."""
    for block in blocks.get():
        if block.client is client:
            block.note_records(agent, records)


def note_scan(
    client: OpIds,
    request: state.ScanRequest | state.ListKeysRequest | state.Query,
    keys: Sequence[str],
    served_at: int,
) -> None:
    """Tell the current blocks of a client that a scan of the present has returned these keys."""
    page = request.page
    is_cut = page.HasField("limit") and len(keys) >= page.limit
    if is_cut and not keys:
        return
    span = Span(request.prefix, page.after, keys[-1] if is_cut else "", page.reverse, served_at)
    for block in blocks.get():
        if block.client is client:
            block.note_span((request.namespace, request.agent_id), span)


def note_queries(
    client: OpIds, queries: Sequence[state.Query], results: Sequence[Any], served_at: int
) -> None:
    """Like `note_records` and `note_scan`, for the queries of `read` that have no point."""
    for query, result in zip(queries, results, strict=True):
        if query.HasField("at"):
            continue
        if query.HasField("key"):
            note_records(client, (query.namespace, query.agent_id), [result])
        else:
            note_scan(client, query, [record.key for record in result], served_at)


def note_commit(client: OpIds, operations: Sequence[bytes], response: state.CommitResponse) -> None:
    """Tell the current blocks of a client that it has committed these encoded operations."""
    for block in blocks.get():
        if block.client is client and not response.duplicate:
            request = state.CommitRequest.FromString(b"".join(operations))
            block.note_own_commit(request.operations, response)


def _is_open(block: OutsideReads) -> bool:
    return block.client is not None
