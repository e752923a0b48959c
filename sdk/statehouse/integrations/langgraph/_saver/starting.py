"""Starts a run. LangGraph announces none, but every run begins by loading its checkpoint."""

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple

from statehouse import AsyncStatehouse
from statehouse._toolkit.cluster import location_of
from statehouse.integrations._base.fence import Fence, Position
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._runtime.contract import check_before_load
from statehouse.integrations.langgraph._saver.loading.joins import with_true_joins
from statehouse.integrations.langgraph._saver.loading.lookup import read_tuple
from statehouse.integrations.langgraph._saver.parts import Parts
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.users import run_users


async def start_run(
    client: AsyncStatehouse, codec: Codec, parts: Parts, config: RunnableConfig
) -> CheckpointTuple | None:
    """Read a checkpoint, and prepare for the run that may continue from it."""
    if parts.runs_graphs:
        await check_before_load(client)
    found = await read_tuple(client, codec, parts.cache, config)
    saved, _, served_at = found
    graph, location = GraphKeys.of(config), location_of(client)
    position = Position(served_at, graph.checkpoint(saved.checkpoint["id"]) if saved else "")
    fence = Fence(client.namespace, graph.thread, position)
    run = parts.run_fences.begin(config, fence, location.cluster_id)
    if run is not None:
        await run_users.settle(client, run, config, found, has_user_field=parts.has_user_field)
    if run is not None and parts.recorder is not None:
        await parts.recorder.start_run(client, codec, run)
    if saved is not None and not codec.can_continue(saved.checkpoint):
        parts.read_only.put((graph, saved.checkpoint["id"]), True, 1, parts.read_only.generation)
    parts.steps.inputs.location = location
    source = saved.metadata.get("source") if saved else None
    parts.tagger.start_run(graph, (saved and saved.pending_writes) or (), source)
    if saved is not None and saved.pending_writes:
        parts.steps.inputs.resume(graph.thread, saved.checkpoint["id"])
    return saved and with_true_joins(saved, run or parts.run_fences.find(config))
