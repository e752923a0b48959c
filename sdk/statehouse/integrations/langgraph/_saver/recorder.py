"""Adds the records of model calls and tracebacks to the commits that a run makes anyway.

Three rules keep records readable, and harmless:

- A record travels in the commit of its own step, so a reader finds it there.
- It refers only to records whose commits have returned. LangGraph commits concurrently, so a
  reader at the step's commit could not see any others.
- If a commit with a record is rejected, it is repeated without the record.
"""

import secrets
import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan, StateResult
from statehouse._bridge import run_blocking
from statehouse._values.cache import Cache
from statehouse.conversations._decoding.tagging import RECORDED, RECORDED_REQUESTS, recorded_for
from statehouse.errors import (
    InvalidRequestError,
    PermissionDeniedError,
    StatehouseError,
    StorageFullError,
    TransactionAbortedError,
)
from statehouse.integrations._base.fence import Fence
from statehouse.integrations.langgraph._format.layout import REQUESTS, GraphKeys, unpack_records
from statehouse.integrations.langgraph._format.requests import (
    STEP,
    Chain,
    chain_after,
    chain_of,
    record_key,
    record_number,
    start_key,
)
from statehouse.integrations.langgraph._runtime.fences import FencedRun
from statehouse.integrations.langgraph._runtime.model_calls import (
    follow_model_calls,
    warn_of_dropped_record,
)
from statehouse.integrations.langgraph._runtime.pending_calls import ModelCall, PendingCalls
from statehouse.integrations.langgraph._saver import tracebacks
from statehouse.integrations.langgraph._saver.records import Codec, pack_records

Result = TypeVar("Result")

NEW_CHARS_MAX: Final = 16 << 20
"""What the calls of one record may add to its chain."""
DELETES_MAX: Final = 100
"""The most keys of old chains that one commit deletes."""
_OLDEST_SORT_KEY: Final = 1
"""A sort key never decreases, so this leaves the thread's last activity as it is."""
_REJECTIONS: Final = (InvalidRequestError, PermissionDeniedError, StorageFullError)
"""The errors that a record can cause. After each of them, nothing was committed."""


class _Latest(NamedTuple):
    """Where a node's latest call is stored."""

    call_id: str
    chain: str
    commit_ts: int


class _Record(NamedTuple):
    """A record that is ready to be committed."""

    key: str
    value: bytes
    calls: list[dict[str, Any]]


@dataclass(slots=True)
class _ThreadRecords:
    """What a saver knows of the records of one thread. Hold `lock` to use it.

    Attributes:
        chain: The newest chain, with the calls that are known to be committed.
        keys: The keys of that chain, as far as they are known to be committed.
        obsolete: The keys of older chains that are still to be deleted.
        latest: By node and by position in a step, the latest call, also in older chains. A node
            may call one model to answer, and then another to check that.
        last_number: The highest number that a record of the chain has, or will have.
        commits_in_flight: How many commits with a record have not returned.
    """

    chain: Chain
    keys: set[str] = field(default_factory=set)
    obsolete: set[str] = field(default_factory=set)
    latest: dict[tuple[str, int], _Latest] = field(default_factory=dict)
    last_number: int = 0
    commits_in_flight: int = 0
    lock: threading.Lock = field(default_factory=threading.Lock)

    def restart(self) -> None:
        """Begin a new chain, and leave the keys of the current one to be deleted."""
        self.obsolete |= self.keys
        self.chain = Chain(chain_after(self.chain.prefix, _random_suffix()))
        self.keys, self.last_number = set(), 0

    def note(self, key: str, commit_ts: int, calls: Iterable[Mapping[str, Any]]) -> None:
        """Take in a committed record."""
        chain = chain_of(key)
        if chain != self.chain.prefix:  # The chain was restarted meanwhile.
            self.obsolete |= {start_key(chain), key}
            return
        if key in self.keys:
            return
        self.keys |= {start_key(chain), key}
        self.last_number = max(self.last_number, record_number(key))
        for call in calls:
            # A call may have no request, or build on a concurrent worker's that was not read.
            with suppress(LookupError):
                self.chain.add(call)
                self.latest[call["node"], call.get("position", 0)] = _Latest(
                    call["id"], chain, commit_ts
                )

    def note_rows(self, codec: Codec, rows: Iterable[StateResult]) -> None:
        """Take in records that were read. Restart the chain if one cannot be decoded."""
        is_readable = True
        for row in rows:
            if row.key in self.keys or row.key == start_key(self.chain.prefix):
                continue
            try:
                (packed,) = unpack_records([row])
                self.note(row.key, row.commit_ts, codec.unpack(packed)["calls"])
            except Exception:  # The application's serializer can raise anything.
                self.keys.add(row.key)
                is_readable = False
        if not is_readable:
            self.restart()

    def encode(self, calls: Sequence[ModelCall]) -> list[dict[str, Any]]:
        """Return the stored form of the calls of one record. Each may refer to those before it."""
        chain = self.chain.copy() if len(calls) > 1 else self.chain
        latest = dict(self.latest)
        size_chars_max = chain.size_chars + NEW_CHARS_MAX
        encoded = []
        counts = Counter[tuple[str, str]]()
        for call in calls:
            stored: dict[str, Any] = {"id": secrets.token_hex(5), "node": call.node}
            encoded.append(stored)
            if position := counts[call.task.id, call.node]:
                stored["position"] = position
            counts[call.task.id, call.node] += 1
            if not call.parts or chain.size_chars + chain.new_chars(call.parts) > size_chars_max:
                continue
            stored["edits"] = chain.edits(call.node, call.parts)
            if call.differences is not None:
                stored["differences"] = call.differences
            if previous := latest.get((call.node, position)):
                stored["previous"] = previous.call_id
                if previous.chain != chain.prefix:
                    stored["previous_in"] = [previous.chain, previous.commit_ts]
            if call is not calls[-1]:
                chain.add(stored)
                latest[call.node, position] = _Latest(stored["id"], chain.prefix, 0)
        return encoded


class Recorder:
    """Keeps the newest chain of each thread that a saver has run lately. It is thread-safe."""

    def __init__(self, cache_bytes: int) -> None:
        self._cache = Cache(cache_bytes)
        follow_model_calls()

    async def start_run(self, client: AsyncStatehouse, codec: Codec, run: FencedRun) -> None:
        """Make a run record, and bring its thread's cached chain up to date.

        If a task's result had to wait for this read, it would miss the checkpoint's commit that it
        normally shares, and need one of its own.
        """
        run.calls = PendingCalls()
        thread = run.graph.thread
        records = self.cached(thread)
        with suppress(StatehouseError):
            if records is not None and await _catch_up(client, codec, thread, records):
                self.keep(thread, records)
                return
        self._cache.discard(thread)
        await self.load(client, codec, thread)

    async def load(
        self, client: AsyncStatehouse, codec: Codec, thread: str
    ) -> _ThreadRecords | None:
        """Read and cache a thread's records. Returns None if they cannot be read."""
        try:
            records = _from_rows(codec, await client.scan_prefix(thread, REQUESTS))
        except StatehouseError:
            return None
        self.keep(thread, records)
        return records

    def keep(self, thread: str, records: _ThreadRecords) -> None:
        """Cache a thread's records, or update their size."""
        size_bytes = 1000 + records.chain.memory_bytes + 200 * len(records.obsolete)
        self._cache.put(thread, records, size_bytes, self._cache.generation)

    def cached(self, thread: str) -> _ThreadRecords | None:
        """Return a thread's records, unless they were evicted."""
        records: _ThreadRecords | None = self._cache.get(thread)
        return records


def _from_rows(codec: Codec, rows: Sequence[StateResult]) -> _ThreadRecords:
    """Load the newest chain, given all records of a thread."""
    if not rows:
        return _ThreadRecords(Chain(chain_after("", _random_suffix())))
    newest = chain_of(rows[-1].key)
    records = _ThreadRecords(Chain(newest))
    keys = {row.key for row in rows}
    if start_key(newest) in keys:
        records.obsolete = {key for key in keys if chain_of(key) != newest}
        records.note_rows(codec, [row for row in rows if chain_of(row.key) == newest])
    else:
        # A run has added these after the rest of their chain was erased or deleted.
        records.obsolete = keys
        records.restart()
    return records


async def _catch_up(
    client: AsyncStatehouse, codec: Codec, thread: str, records: _ThreadRecords
) -> bool:
    """Read what other workers have added to a cached chain. Returns False if it is outdated."""
    with records.lock:
        chain, last_key = records.chain.prefix, max(records.keys, default="")
    if not last_key:
        return False
    # The scan includes the last known key, which a restore or a rollback may have removed.
    just_before_last = last_key[:-1]
    start, rows = await client.read(
        Get(thread, start_key(chain)), Scan(thread, REQUESTS, after=just_before_last)
    )
    keys = [row.key for row in rows]
    if not start.exists or last_key not in keys or chain_of(keys[-1]) != chain:
        return False
    with records.lock:
        records.note_rows(codec, rows)
    return True


def _random_suffix() -> str:
    return secrets.token_hex(3)


class CommitRecords:
    """The records that one commit of a recording run carries.

    Call `add_task` or `add_checkpoint` for the commit's steps, make each attempt call `add_to`, and
    run the attempts through `commit`.
    """

    def __init__(
        self,
        recorder: Recorder,
        client: AsyncStatehouse,
        codec: Codec,
        graph: GraphKeys,
        pending: PendingCalls,
        callers: Sequence[Fence],
    ) -> None:
        self._recorder = recorder
        self._client = client
        self._codec = codec
        self._graph = graph
        self._pending = pending
        self._callers = callers
        self._thread_records: _ThreadRecords | None = None
        self._calls: dict[str, list[ModelCall]] = {}
        """By the id of each task or checkpoint, as are the next two."""
        self._tracebacks: dict[str, str] = {}
        self._records: dict[str, _Record | None] = {}
        self._deleted: list[str] = []
        self._is_in_flight = False
        self._tx: AsyncTransaction | None = None
        """The transaction of the latest attempt."""

    def add_task(self, task_id: str) -> None:
        """Take along the calls of a task whose result the commit stores."""
        if calls := self._pending.of_task(self._graph.ns, task_id):
            self._calls.setdefault(task_id, calls)

    def add_checkpoint(self, checkpoint_id: str) -> None:
        """Take along the calls of a run with `durability="exit"`, whose tasks have no commits."""
        if calls := self._pending.of_checkpoint(self._graph.ns, checkpoint_id):
            self._calls.setdefault(checkpoint_id, calls)

    async def add_traceback(self, task_id: str, error: Exception) -> None:
        """Take along where a task failed. A traceback has lines of code, but no messages."""

        def format_traceback() -> None:
            self._tracebacks[task_id] = tracebacks.format_without_messages(error)

        await run_blocking(self._client, format_traceback)  # It reads the source files.

    async def commit(self, attempts: Callable[[], Awaitable[Result]], /) -> Result:
        """Run the attempts to commit, again without the records if they may have caused an error.

        The calls stay pending after any other error: a task whose group commit fails makes its own.
        """
        thread = self._graph.thread
        records = self._recorder.cached(thread)
        if records is None and (self._pending or self._tracebacks):
            records = await self._recorder.load(self._client, self._codec, thread)
        self._thread_records = records
        try:
            result = await attempts()
        except (*_REJECTIONS, TransactionAbortedError) as error:
            cause = error.cause if isinstance(error, TransactionAbortedError) else error
            has_added_keys = bool(self._deleted) or any(self._records.values())
            if self._tx is None or not (has_added_keys and isinstance(cause, _REJECTIONS)):
                raise
            self._tx.abort()  # It is still open if it had no room for another operation.
            self._thread_records = None
            result = await attempts()
            warn_of_dropped_record(type(cause).__name__)
        finally:
            if records is not None and self._is_in_flight:
                with records.lock:
                    records.commits_in_flight -= 1
        self._note_commit()
        return result

    def add_to(self, tx: AsyncTransaction) -> None:
        """Write the records, and delete some keys of old chains."""
        self._tx = tx
        thread, records = self._graph.thread, self._thread_records
        if records is None:
            return
        with records.lock:
            for step_id in dict.fromkeys([*self._calls, *self._tracebacks]):
                if step_id not in self._records:
                    self._records[step_id] = self._new_record(records, step_id)
            values = {record.key: record.value for record in self._records.values() if record}
            if values and not self._is_in_flight:
                self._is_in_flight = True
                records.commits_in_flight += 1
            is_first = bool(values) and not records.keys
            start = start_key(records.chain.prefix)
            # Another commit in flight may build on the old chain, and must find it at its commit.
            others_in_flight = records.commits_in_flight - (1 if self._is_in_flight else 0)
            if records.obsolete and not others_in_flight:
                self._deleted = sorted(records.obsolete)[:DELETES_MAX]
        if is_first:
            tx.write(thread, start, None)
        for key, value in values.items():
            tx.write(thread, key, value)
        for key in self._deleted:
            tx.delete(thread, key)
        # This tells `forget` to look for records. Each run sets it again, so that retention keeps
        # it as long as the run's reads, even if the application replaces the attributes.
        if values and not self._pending.is_thread_marked:
            marker = {RECORDED_REQUESTS: self._marker_values()}
            tx.update_attributes(thread, set=marker, sort_key=_OLDEST_SORT_KEY)

    def _marker_values(self) -> list[str]:
        """A subagent names its outermost caller, which has the reads of all the runs inside it."""
        callers = [each for each in self._callers if each.namespace == self._client.namespace]
        return [RECORDED, recorded_for(callers[-1].agent_id)] if callers else [RECORDED]

    def _new_record(self, records: _ThreadRecords, step_id: str) -> _Record | None:
        if records.chain.is_full and not any(self._records.values()):
            records.restart()
        records.last_number += 1
        key = record_key(records.chain.prefix, records.last_number, _random_suffix())
        try:
            calls = records.encode(self._calls.get(step_id, ()))
            content: dict[str, Any] = {"calls": calls}
            if step_id in self._tracebacks:
                content["traceback"] = self._tracebacks[step_id]
            packed = self._codec.pack(key, content, **{STEP: step_id})
        except Exception as error:  # The application's serializer can raise anything.
            warn_of_dropped_record(type(error).__name__)
            return None
        return _Record(key, pack_records([packed])[key], calls)

    def _note_commit(self) -> None:
        for calls in self._calls.values():
            self._pending.remove(calls)
        thread, records = self._graph.thread, self._thread_records
        if records is None or self._tx is None or not (self._records or self._deleted):
            return
        if any(self._records.values()):
            self._pending.is_thread_marked = True
        with records.lock:
            records.obsolete.difference_update(self._deleted)
            for record in filter(None, self._records.values()):
                records.note(record.key, self._tx.commit_ts or 0, record.calls)
        if self._recorder.cached(thread) is records:
            self._recorder.keep(thread, records)
