"""Adds the records of model calls and tracebacks to the commits that a run makes anyway.

Three rules keep records readable, and harmless:

- A record travels in the commit of its own step, so a reader finds it there.
- It refers only to records whose commits have returned. LangGraph commits concurrently, so a
  reader at the step's commit could not see any others.
- If a commit with a record is rejected, it is repeated without the record.

A saver has one `Recorder`, which caches the `ThreadRecords` of each thread. Each commit of a
recording run has one `CommitRecorder`.
"""

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeVar

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse._toolkit.views import run_blocking, sleep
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
from statehouse.integrations.langgraph._format.layout import REQUESTS, GraphKeys
from statehouse.integrations.langgraph._format.requests import chain_of, start_key
from statehouse.integrations.langgraph._runtime import runs
from statehouse.integrations.langgraph._runtime.fences import FencedRun
from statehouse.integrations.langgraph._runtime.model_calls import (
    follow_model_calls,
    warn_of_dropped_record,
)
from statehouse.integrations.langgraph._runtime.pending_calls import PendingCalls
from statehouse.integrations.langgraph._saver.loading.cache import SMALL_THREADS_SHARE
from statehouse.integrations.langgraph._saver.recording import tracebacks
from statehouse.integrations.langgraph._saver.recording.thread_records import (
    Batch,
    StepContent,
    ThreadRecords,
)
from statehouse.integrations.langgraph._saver.records import Codec

Result = TypeVar("Result")

_OLDEST_SORT_KEY: Final = 1
"""A sort key never decreases, so this leaves the thread's last activity as it is."""
_ABANDONED_WAIT_S_MAX: Final = 1.0
"""How long a run's last checkpoint waits for the partial replies of its cancelled tasks."""
_ABANDONED_POLL_S: Final = 0.005
_REJECTIONS: Final = (InvalidRequestError, PermissionDeniedError, StorageFullError)
"""The errors that a record can cause. After each of them, nothing was committed."""


class Recorder:
    """Keeps the newest chain of each thread that a saver has run lately. It is thread-safe."""

    def __init__(self, cache_bytes: int) -> None:
        self._cache = Cache(cache_bytes, small_share=SMALL_THREADS_SHARE)
        follow_model_calls()

    async def start_run(self, client: AsyncStatehouse, codec: Codec, run: FencedRun) -> None:
        """Make a run record its calls, and bring its thread's cached chain up to date.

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
    ) -> ThreadRecords | None:
        """Read and cache a thread's records. Returns None if they cannot be read."""
        try:
            records = ThreadRecords.from_rows(codec, await client.scan_prefix(thread, REQUESTS))
        except StatehouseError:
            return None
        self.keep(thread, records)
        return records

    def keep(self, thread: str, records: ThreadRecords) -> None:
        """Cache a thread's records, or update their size."""
        self._cache.put(thread, records, records.memory_bytes, self._cache.generation)

    def cached(self, thread: str) -> ThreadRecords | None:
        """Return a thread's records, unless they were evicted."""
        records: ThreadRecords | None = self._cache.get(thread)
        return records


async def _catch_up(
    client: AsyncStatehouse, codec: Codec, thread: str, records: ThreadRecords
) -> bool:
    """Read what other workers have added to a cached chain. Returns False if it is outdated."""
    last_key = records.last_key()
    if last_key is None:
        return False
    chain = chain_of(last_key)
    start, last, later_rows = await client.read(
        Get(thread, start_key(chain)), Get(thread, last_key), Scan(thread, REQUESTS, after=last_key)
    )
    # An erasure or a deletion removes the chain's start, and a restore or a rollback its end.
    is_intact = start.exists and last.exists
    is_newest = all(chain_of(row.key) == chain for row in later_rows)
    if not (is_intact and is_newest):
        return False
    records.note_rows(codec, later_rows)
    return True


@dataclass(frozen=True, slots=True)
class RecordingRun:
    """The run that a commit belongs to.

    Attributes:
        client: The client.
        codec: Serializes the records.
        graph: The graph or subgraph that commits.
        pending: The run's calls that no commit has stored yet.
        callers: For a subagent, the runs that it is nested in, with the outermost last.
    """

    client: AsyncStatehouse
    codec: Codec
    graph: GraphKeys
    pending: PendingCalls
    callers: Sequence[Fence]

    def marker_values(self) -> list[str]:
        """Return the values of the attribute that tells `forget` to look for records.

        A subagent also names its outermost caller, which has the reads of all the runs inside it.
        """
        callers = [each for each in self.callers if each.namespace == self.client.namespace]
        return [RECORDED, recorded_for(callers[-1].agent_id)] if callers else [RECORDED]


class CommitRecorder:
    """Adds the records of its steps to one commit.

    Call `add_task` or `add_checkpoint` for the commit's steps, make each attempt call `add_to`, and
    run the attempts through `commit`.
    """

    def __init__(self, recorder: Recorder, run: RecordingRun) -> None:
        self._recorder = recorder
        self._run = run
        self._steps: dict[str, StepContent] = {}
        """By the id of each task or checkpoint."""
        self._thread_records: ThreadRecords | None = None
        """None if the commit goes without records: they were rejected, or could not be read."""
        self._batch = Batch(run.pending.before_run)
        self._tx: AsyncTransaction | None = None
        """The transaction of the latest attempt."""

    def add_task(self, task_id: str) -> None:
        """Take along the calls of a task whose result the commit stores."""
        if calls := self._run.pending.of_task(self._run.graph.ns, task_id):
            self._steps.setdefault(task_id, StepContent(calls))

    async def add_checkpoint(self, checkpoint_id: str) -> set[str]:
        """Take along the calls of a run with `durability="exit"`, whose tasks have no commits.

        Returns the unfinished tasks among them. The commit must record their reads too, by which
        `forget` finds the requests that quote a memory.
        """
        pending, ns = self._run.pending, self._run.graph.ns
        abandoned = pending.abandon_unfinished(ns, checkpoint_id)
        # LangGraph sends this checkpoint before it cancels them, and then waits for them anyway.
        give_up_at_s = time.monotonic() + _ABANDONED_WAIT_S_MAX
        while any(map(runs.is_running, abandoned)) and time.monotonic() < give_up_at_s:
            await sleep(self._run.client, _ABANDONED_POLL_S)
        if calls := pending.of_checkpoint(ns, checkpoint_id, abandoned):
            self._steps.setdefault(checkpoint_id, StepContent(calls))
        return abandoned

    async def add_traceback(self, task_id: str, error: Exception) -> None:
        """Take along where a task failed. Call this after `add_task`."""
        step = self._steps.setdefault(task_id, StepContent())

        def format_traceback() -> None:
            step.traceback = tracebacks.format_without_messages(error)

        await run_blocking(self._run.client, format_traceback)  # It reads the source files.

    async def commit(self, attempts: Callable[[], Awaitable[Result]], /) -> Result:
        """Run the attempts to commit, again without the records if they may have caused an error.

        The calls stay pending after any other error: a task whose group commit fails makes its own.
        """
        records = self._thread_records = await self._find_thread_records()
        try:
            result = await attempts()
        except (*_REJECTIONS, TransactionAbortedError) as error:
            cause = error.cause if isinstance(error, TransactionAbortedError) else error
            may_be_due_to_records = isinstance(cause, _REJECTIONS) and not self._batch.is_empty
            if self._tx is None or not may_be_due_to_records:
                raise
            self._tx.abort()  # It is still open if it had no room for another operation.
            self._thread_records = None
            result = await attempts()
            warn_of_dropped_record(type(cause).__name__)
        finally:
            if records is not None:
                records.release(self._batch)
        self._note_commit()
        return result

    def add_to(self, tx: AsyncTransaction) -> None:
        """Write the records, and delete some keys of old chains."""
        self._tx = tx
        if self._thread_records is None:
            return
        thread, batch = self._run.graph.thread, self._batch
        self._thread_records.prepare(batch, self._run.codec, self._steps)
        if batch.start_key is not None:
            tx.write(thread, batch.start_key, None)
        for record in batch.records:
            tx.write(thread, record.key, record.value)
        for key in batch.deleted_keys:
            tx.delete(thread, key)
        # Each run sets the marker again, so that retention keeps it as long as the run's reads,
        # even if the application replaces the attributes.
        if batch.records and not self._run.pending.is_thread_marked:
            marker = {RECORDED_REQUESTS: self._run.marker_values()}
            tx.update_attributes(thread, set=marker, sort_key=_OLDEST_SORT_KEY)

    async def _find_thread_records(self) -> ThreadRecords | None:
        """Return the cached records. If they were evicted, read them only if they may be needed."""
        run = self._run
        records = self._recorder.cached(run.graph.thread)
        # The steps of a group commit are added later, so any pending call may join this commit.
        if records is None and (self._steps or run.pending):
            records = await self._recorder.load(run.client, run.codec, run.graph.thread)
        return records

    def _note_commit(self) -> None:
        for step in self._steps.values():
            self._run.pending.remove(step.calls)
        thread, records = self._run.graph.thread, self._thread_records
        if records is None or self._tx is None or self._batch.is_empty:
            return
        if self._batch.records:
            self._run.pending.is_thread_marked = True
        records.note_commit(self._batch, self._tx.commit_ts or 0)
        if self._recorder.cached(thread) is records:
            self._recorder.keep(thread, records)
