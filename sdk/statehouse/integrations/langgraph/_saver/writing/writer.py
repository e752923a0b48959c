"""Step 3 of a put: commits a plan in one transaction. Also commits pending writes."""

from collections.abc import Callable, Sequence
from typing import Any

from statehouse import AsyncStatehouse, AsyncTransaction
from statehouse._toolkit.batching import to_bytes
from statehouse._toolkit.cluster import location_of
from statehouse._toolkit.transactions import write_encoded
from statehouse.integrations.langgraph._format.layout import OWNERSHIP, UNSTORED, GraphKeys, Packed
from statehouse.integrations.langgraph._runtime.step_inputs import NO_INPUTS, Inputs
from statehouse.integrations.langgraph._saver.checkpoint import GraphState
from statehouse.integrations.langgraph._saver.records import Codec, pack_records
from statehouse.integrations.langgraph._saver.tagging import Tag, no_tag
from statehouse.integrations.langgraph._saver.writing import step_size
from statehouse.integrations.langgraph._saver.writing.plan import Plan

Begin = Callable[[], AsyncTransaction]
BeginWithResults = Callable[[], tuple[AsyncTransaction, dict[str, bytes]]]
"""Also returns the records of task results that the transaction must create, by key."""


async def commit(
    client: AsyncStatehouse,
    plan: Plan,
    begin: BeginWithResults,
    inputs: Inputs = NO_INPUTS,
    tag: Tag = no_tag,
    add_requests: Tag = no_tag,
) -> tuple[Any, GraphState]:
    """Commit a checkpoint, and return the transaction and the graph's new state.

    Args:
        client: The client.
        plan: The checkpoint's conditions and writes.
        begin: Starts the transaction. It is called after all reads, so that it can take along the
            results of the tasks that have finished meanwhile.
        inputs: The commit's provenance.
        tag: Sets the thread's attributes.
        add_requests: Adds the recorded model requests. It is called after `begin`.

    Raises:
        ConflictError: A condition or a fence has failed. Nothing was written. The plan is out of
            date, so start again from a new `Base`.
        TooLargeError: It has too much new data.
    """
    graph, thread = plan.graph, plan.graph.thread
    tx, results = begin()
    plan.fences.add_to(tx)
    for key, version, unchanged_since in plan.conditions:
        tx.require(thread, key, version=version, unchanged_since=unchanged_since)
    for agent_id, read_at in plan.not_erased.items():
        tx.require_not_erased(agent_id, since=read_at)
    inputs.add_to(tx, thread)
    if plan.parent_link is not None:
        tx.link(thread, plan.parent_link)

    with step_size.explaining_limit(graph, plan.new_bytes):
        for key, value in plan.writes.items():
            write_encoded(tx, thread, key, value)
        for key, result in results.items():
            tx.create(thread, key, result)
        for key in plan.deletes:
            tx.delete(thread, key)
        tag(tx)
        add_requests(tx)
        if plan.declares_owner:
            tx.own(thread, OWNERSHIP)
        commit_ts = await tx.commit()

    version, cluster_id = tx.versions[0], location_of(client).cluster_id
    return tx, plan.next_state.committed(version, commit_ts, tx.committed_at_us or 0, cluster_id)


async def put_writes(
    begin: Begin,
    graph: GraphKeys,
    packed: Sequence[Packed],
    inputs: Inputs = NO_INPUTS,
    tag: Tag = no_tag,
    add_requests: Tag = no_tag,
) -> Any:
    """Commit the result of `pack_writes`, and return the transaction."""
    tx = begin()
    inputs.add_to(tx, graph.thread)
    with step_size.explaining_limit(graph, lambda: step_size.of_writes(packed)):
        for key, value in pack_records(packed).items():
            # Errors and interrupts are overwritten. Otherwise the first wins.
            write = tx.write if is_error_or_interrupt(key) else tx.create
            write(graph.thread, key, value)
        tag(tx)
        add_requests(tx)
        await tx.commit()
    return tx


def pack_writes(
    codec: Codec, prefix: str, writes: Sequence[Any], path: str, unstored: Sequence[str] = ()
) -> list[Packed]:
    """Pack a task's writes into one record, except errors and interrupts, which may change.

    `prefix` is the task's key prefix. Each write is an (index, channel, value) tuple.
    The key contains the number of writes, because a task may add some and store them all again.
    """
    packed, index, parts = [], [], []
    header = {"path": path, UNSTORED: unstored} if unstored else {"path": path}
    for number, channel, value in writes:
        if number < 0:
            packed.append(codec.pack(f"{prefix}{number}", value, channel=channel, **header))
            continue
        kind, data = codec.serde.dumps_typed(value)
        index.append([number, channel, kind, len(data)])
        parts.append(data)
    if index:
        data = b"".join([to_bytes(index), b"\n", *parts])
        packed.append(Packed(f"{prefix}+{len(index):08}", header, data))
    return packed


def is_error_or_interrupt(key: str) -> bool:
    """Return whether a key from `pack_writes` is that of a write with a negative index."""
    return key.rpartition("/")[2].startswith("-")
