"""Keeps the state that a graph does not declare, as in a rolling deployment or a shared thread.

LangGraph then passes the channel's version without its value. PostgresSaver stores values by
version, so it still has the value; here the checkpoint must take it from its parent.
"""

from contextlib import suppress
from dataclasses import replace

from statehouse import AsyncStatehouse
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._saver.reader import load_channel
from statehouse.integrations.langgraph._saver.records import RawCodec
from statehouse.integrations.langgraph._saver.writer import Checkpoint, GraphState, value_versions


async def carry_over(
    client: AsyncStatehouse, graph: GraphKeys, state: GraphState | None, new: Checkpoint
) -> Checkpoint:
    """Add the parent's values that a checkpoint lacks although their versions are unchanged.

    They stay serialized, because this program may lack their classes. `state` is that of the
    parent, if it is known: then nothing is read unless there is such a value.
    """
    # Unlisted delta channels are only inferred, which is no reason to drop a value.
    values, deltas = new.content["channel_values"], new.deltas - new.unlisted_deltas
    missing = {
        (name, version)
        for name, version in new.content.get("channel_versions", {}).items()
        if name not in values and name not in deltas
    }
    if state is not None:
        missing &= state.value_versions
    if not (missing and new.parent_id):
        return new
    parent = await client.get_state(graph.thread, graph.checkpoint(new.parent_id))
    carried = {}
    for name, _ in sorted(missing & value_versions(parent.value)) if parent.exists else ():
        with suppress(LostValueError):  # It was erased after the run had loaded it.
            carried[name] = await load_channel(client, RawCodec(), graph, parent, name)
    return replace(new, content=new.content | {"channel_values": values | carried})
