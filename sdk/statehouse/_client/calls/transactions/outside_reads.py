"""Remembers what the block of a transaction or a chat step has read without making it a condition.

That is the hits of its searches, and whatever it reads through the client. If the transaction then
puts or deletes such a key, the key must be unchanged, or another writer's update would be lost.

A context variable passes the block on to the client, also in the tasks that the block starts.
"""

import os
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.wire import commits
from statehouse.config import ClientConfig
from statehouse.models.state import StateResult

blocks: Final[ContextVar[tuple["Block", ...]]] = ContextVar("transactions", default=())
"""The blocks that the current code runs in, or was started by. Some may have ended."""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=lambda: blocks.set(()))

Agent = tuple[str, str]
"""A namespace and an agent id."""


class Seen(NamedTuple):
    """The commit_ts at which a key was read, and its version then, unless it was only listed."""

    commit_ts: int
    version: int | None


class Span(NamedTuple):
    """The keys that a scan has covered, whether or not they existed."""

    prefix: str
    after: str
    last: str
    """Empty if the scan reached the end of the prefix."""
    reverse: bool
    served_at: int
    versions: Mapping[str, int | None]

    def covers(self, key: str) -> bool:
        """Return whether the scan would have shown this key."""
        if self.reverse:
            is_inside = key >= self.last and (not self.after or key < self.after)
        else:
            is_inside = key > self.after and (not self.last or key <= self.last)
        return is_inside and key.startswith(self.prefix)


class Block:
    """A transaction or a chat step, which follows one client's reads while its block runs."""

    _followed: ClientConfig | None = None
    """Identifies that client. None outside the block, also in contexts that have inherited it."""
    _outside: "OutsideReads | None" = None
    """Created at the first such read, which most blocks never make."""

    def _follow(self, client: ClientConfig) -> None:
        self._followed = client
        blocks.set((*blocks.get(), self))

    def _stop_following(self) -> None:
        self._followed = None
        entered = blocks.get()
        blocks.set(() if entered == (self,) else tuple(b for b in entered if b._followed))

    def _outside_reads(self) -> "OutsideReads":
        # In one step, because threads that the block has started may read at the same time.
        reads: OutsideReads = self._outside or vars(self).setdefault("_outside", OutsideReads())
        return reads


class OutsideReads:
    """The reads of one transaction."""

    __slots__ = ("_erasures", "_keys", "_overwritten", "_spans")

    def __init__(self) -> None:
        self._keys: dict[bytes, Seen] = {}
        self._spans: dict[Agent, list[Span]] = {}
        self._overwritten: list[bytes] = []
        self._erasures: list[tuple[state.Operation, int]] = []
        """The block's own erasures and removals, each with its commit_ts."""

    def note_records(self, agent: Agent, records: Iterable[StateResult]) -> None:
        """Record the reads of single keys. The first read of a key counts."""
        for record in records:
            address = commits.key_address(*agent, record.key)
            if self._seen(address) is None:
                self._keys[address] = Seen(record.served_at, record.version)

    def note_span(self, agent: Agent, span: Span) -> None:
        """Record a scan, or a listing of keys."""
        self._spans.setdefault(agent, []).append(span)

    def note_overwrite(self, address: bytes) -> None:
        """Record that the transaction puts or deletes a key."""
        if self.has_read(address):
            self._overwritten.append(address)

    def note_own_commit(
        self, operations: Sequence[state.Operation], response: state.CommitResponse
    ) -> None:
        """Accept what the block has committed through the client, which is no conflict."""
        results = {result.operation: result for result in response.results}
        for index, operation in enumerate(operations):
            result = results.get(index, state.OperationResult())
            if operation.system_change.WhichOneof("kind") in ("erasure", "removal"):
                self._erasures.append((operation, response.commit_ts))
            elif operation.key and operation.action != state.ACTION_TOUCH and not result.skipped:
                names = operation.namespace, operation.agent_id, result.key or operation.key
                written = Seen(response.commit_ts, response.versions[index])
                self._note_own_write(commits.key_address(*names), operation.action, written)

    def _note_own_write(self, address: bytes, action: int, written: Seen) -> None:
        if (seen := self._seen(address)) is None:
            return
        # These carry another writer's update over, which then shows as a gap in the versions.
        builds_on_value = action in (state.ACTION_ADD, state.ACTION_ATTACH)
        if not builds_on_value or seen.version is None or written.version == seen.version + 1:
            self._keys[address] = written

    def scanned_at(self, agent: Agent, prefix: str) -> list[int]:
        """Return the point of each scan of a prefix."""
        return [span.served_at for span in self._spans.get(agent, ()) if span.prefix == prefix]

    def has_read(self, address: bytes) -> bool:
        """Return whether a recorded read covers the key."""
        return self._seen(address) is not None

    def conditions(self, exempt: Container[bytes] = ()) -> Iterator[bytes]:
        """Yield the preconditions that the transaction's commit needs, except for some keys."""
        for address in self._overwritten:
            if address not in exempt and (seen := self._seen(address)) is not None:
                erased_at = [at for erasure, at in self._erasures if _erases(erasure, address)]
                yield commits.expects_unchanged_since(address, max([seen.commit_ts, *erased_at]))

    def _seen(self, address: bytes) -> Seen | None:
        if (seen := self._keys.get(address)) is not None or not self._spans:
            return seen
        names = names_in(address)
        for span in self._spans.get((names.namespace, names.agent_id), ()):
            if span.covers(names.key):
                return Seen(span.served_at, span.versions.get(names.key, 0))
        return None


def names_in(address: bytes) -> state.GetRequest:
    """Decode a `commits.key_address`, which is already a valid GetRequest."""
    return state.GetRequest.FromString(address)


def _erases(operation: state.Operation, address: bytes) -> bool:
    """Return whether an erasure, or the removal of an agent, covers a key."""
    names, erasure = names_in(address), operation.system_change.erasure
    if (names.namespace, names.agent_id) != (operation.namespace, operation.agent_id):
        return False
    return names.key == erasure.key if erasure.key else names.key.startswith(erasure.prefix)


def note_records(client: ClientConfig, agent: Agent, records: Sequence[StateResult]) -> None:
    """Tell the current blocks of a client that it has read the present value of some keys."""
    for reads in _following(client):
        reads.note_records(agent, records)


def note_scan(
    client: ClientConfig,
    request: state.ScanRequest | state.ListKeysRequest | state.Query,
    versions: Mapping[str, int | None],
    served_at: int,
) -> None:
    """Tell the current blocks of a client that a scan of the present has found these keys."""
    page = request.page
    is_cut = page.HasField("limit") and len(versions) >= page.limit
    if is_cut and not versions:
        return
    last = (min if page.reverse else max)(versions) if is_cut else ""
    span = Span(request.prefix, page.after, last, page.reverse, served_at, versions)
    for reads in _following(client):
        reads.note_span((request.namespace, request.agent_id), span)


def versions_of(records: Iterable[StateResult]) -> dict[str, int]:
    """Return the version of each record, by its key."""
    return {record.key: record.version for record in records}


def note_queries(
    client: ClientConfig, queries: Sequence[state.Query], results: Sequence[Any], served_at: int
) -> None:
    """Like `note_records` and `note_scan`, for the queries of `read` that have no point."""
    for query, result in zip(queries, results, strict=True):
        if query.HasField("at"):
            continue
        if query.HasField("key"):
            note_records(client, (query.namespace, query.agent_id), [result])
        else:
            note_scan(client, query, versions_of(result), served_at)


def note_commit(
    client: ClientConfig, operations: Sequence[bytes], response: state.CommitResponse
) -> None:
    """Tell the current blocks of a client that it has committed these encoded operations."""
    for reads in _following(client):
        if not response.duplicate:
            request = state.CommitRequest.FromString(b"".join(operations))
            reads.note_own_commit(request.operations, response)


def _following(client: ClientConfig) -> list[OutsideReads]:
    return [block._outside_reads() for block in blocks.get() if block._followed is client]
