"""Finds the attempts of the tasks that a thread has recorded, without loading its state."""

import re
from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final
from urllib.parse import unquote

from statehouse import AsyncStatehouse, Scan
from statehouse.integrations.langgraph._decoder.graph import may_hide_attempts, without_rolled_back
from statehouse.integrations.langgraph._format import layout
from statehouse.integrations.langgraph._format.layout import GraphKeys, StoredWrite
from statehouse.integrations.langgraph._runtime.gates import Place, send_in
from statehouse.integrations.langgraph._saver.loading.reader import load_channel
from statehouse.integrations.langgraph._saver.records import Codec

NO_TASK: Final = "00000000-0000-0000-0000-000000000000"
"""The task of the writes that a `Command` makes as it resumes a run."""

_CALL_DETAILS: Final = re.compile(r":[^|]*|\|\d+(?=\||$)")
"""The ids of tasks and the numbers of calls, in a subgraph's `checkpoint_ns`."""


@dataclass(slots=True, eq=False)
class Attempt:
    """The stored result of one attempt of a task.

    Attributes:
        task_id: LangGraph's id of the task.
        commit_ts: The commit that stored it.
        place: Its node and `Send`. The node is empty if it is no node's task, or is not known yet.
        writes: Its writes, still serialized.
        header: The header of their record.
    """

    task_id: str
    commit_ts: int
    place: Place
    writes: list[StoredWrite]
    header: dict[str, Any]

    @property
    def is_completed(self) -> bool:
        """Whether it neither failed nor was interrupted."""
        return not any(write.channel in (layout.ERROR, layout.INTERRUPT) for write in self.writes)


@dataclass(slots=True, eq=False)
class Superstep:
    """A checkpoint, and the attempts of the tasks that began from it.

    Attributes:
        graph: Its graph or subgraph.
        record: The checkpoint's record.
        metadata: The checkpoint's metadata.
        attempts: In the order in which LangGraph applies them, and then by commit.
        next: The checkpoint that applied their results, if any did.
    """

    graph: GraphKeys
    record: Any
    metadata: dict[str, Any]
    attempts: list[Attempt] = field(default_factory=list)
    next: "Superstep | None" = None

    @property
    def subgraph(self) -> str:
        """The nodes that enclose it, such as `research|search`. Empty in the outer graph."""
        ns = self.graph.named(self.record.value.get("names")).ns
        return _CALL_DETAILS.sub("", ns)

    def name_of(self, node: str) -> str:
        """Return how the caller names one of its graph's nodes."""
        return f"{self.subgraph}|{node}" if self.graph.ns else node

    def following(self, follow: Container[str]) -> tuple[list[Attempt], int | None]:
        """Return what the nodes in `follow` did after it, until another node's turn came.

        Also return the last step that the run took, if it was left waiting for one more.
        """
        attempts, previous = list[Attempt](), self
        while (step := previous.next) is not None:
            first_attempts = {each.task_id: each for each in reversed(step.attempts)}.values()
            tasks = [each for each in first_attempts if each.place.node][::-1]
            if not tasks and not layout.ends_run(step.record.value):
                return attempts, step.metadata["step"]
            followers = [each for each in tasks if self.name_of(each.place.node) in follow]
            attempts += followers
            if followers != tasks or not all(each.is_completed for each in tasks):
                break
            previous = step
        return attempts, None


@dataclass(slots=True)
class RecordedThread:
    """A thread's checkpoints, oldest first in each graph.

    `has_gaps` says that it took steps of which no result is stored.
    """

    steps: list[Superstep]
    has_gaps: bool


async def read_thread(client: AsyncStatehouse, codec: Codec, thread: str) -> RecordedThread:
    """Read a thread's checkpoints and their tasks. A thread that does not exist has none."""
    records, write_rows = await client.read(
        Scan(thread, layout.CHECKPOINTS), Scan(thread, layout.WRITES)
    )
    rows_by_checkpoint = defaultdict[str, list[Any]](list)
    for row in write_rows:
        rows_by_checkpoint[layout.checkpoint_key_of(row.key)] += await _versions(
            client, thread, row
        )

    steps, has_gaps = dict[str, Superstep](), False
    for record in records:
        codec.check_readable(record.value)
        graph, _ = GraphKeys.of_checkpoint(thread, record.key)
        metadata, attempts = (
            codec.metadata(record.value["metadata"]),
            rows_by_checkpoint[record.key],
        )
        step = steps[record.key] = Superstep(graph, record, metadata, _attempts_in(attempts))
        if layout.is_step_of_run(metadata):
            parent = steps.get(graph.checkpoint(record.value["parent"] or ""))
            if parent is None or not _is_result_of(step, parent):
                has_gaps = True
            elif parent.next is None:
                parent.next = step
    return RecordedThread(list(steps.values()), has_gaps)


async def name_sends(client: AsyncStatehouse, codec: Codec, step: Superstep) -> None:
    """Find the nodes of the tasks that `Send`s started. Only the checkpoint has them."""
    unnamed = [
        each for each in step.attempts if each.place.send is not None and not each.place.node
    ]
    if unnamed:
        sends = await load_channel(client, codec, step.graph, step.record, layout.SENDS)
        for attempt in unnamed:
            attempt.place = attempt.place._replace(node=sends[attempt.place.send].node)


def _is_result_of(step: Superstep, parent: Superstep) -> bool:
    """Return whether a checkpoint has only applied the stored results of its parent's tasks."""
    is_next = step.metadata.get("step") == parent.metadata.get("step", 0) + 1
    last_attempts = {each.task_id: each for each in parent.attempts if each.task_id != NO_TASK}
    has_ended = [
        each.is_completed or any(write.channel == layout.HANDLED_ERROR for write in each.writes)
        for each in last_attempts.values()
    ]
    return is_next and bool(has_ended) and all(has_ended)


async def _versions(client: AsyncStatehouse, thread: str, row: Any) -> list[Any]:
    """Return a record of writes, with the versions that later attempts have overwritten."""
    if not may_hide_attempts(row):
        return [row]
    versions = [version async for version in client.history(thread, row.key, end_ts=row.commit_ts)]
    return without_rolled_back(versions) or [row]


def _attempts_in(rows: Iterable[Any]) -> list[Attempt]:
    def task_and_commit(row: Any) -> tuple[str, int]:
        return unquote(row.key.rsplit("/", 2)[1]), row.commit_ts

    attempts = []
    for (task_id, commit_ts), own in groupby(sorted(rows, key=task_and_commit), task_and_commit):
        records = layout.unpack_records(own)
        header = records[0].header
        node = header.get(layout.IMPORTED_NODE) or layout.node_of_path(header["path"])
        writes = sorted(layout.stored_writes(records), key=lambda write: write.idx)
        attempts.append(
            Attempt(task_id, commit_ts, Place(node, send_in(header["path"])), writes, header)
        )
    return sorted(attempts, key=lambda attempt: attempt.header["path"])
