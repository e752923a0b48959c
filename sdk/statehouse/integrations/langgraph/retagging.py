"""Rebuilds a thread's attributes from its checkpoints, after some of those were deleted."""

from collections.abc import Callable
from typing import Any

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse.conversations.source import Source
from statehouse.conversations.tagging import FRAMEWORK, STATUS, UNORDERED, Labels, sort_key_of
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations.langgraph.decoder import summary
from statehouse.integrations.langgraph.layout import (
    CHECKPOINTS,
    RUN_TAGS,
    STOPPED,
    GraphKeys,
    time_of_id,
)
from statehouse.integrations.langgraph.listing import metadata_of
from statehouse.integrations.langgraph.records import Codec
from statehouse.integrations.langgraph.tagging import NAME


async def retag(
    client: AsyncStatehouse, codec: Codec, begin: Callable[[], AsyncTransaction], thread: str
) -> int:
    """Replace the attributes. A thread without checkpoints loses them, and is no longer listed.

    Returns a commit_ts before which all versions of the attributes are obsolete.
    """

    async def attempt() -> int:
        tx = begin()
        records, marker = await tx.read(Scan(thread, CHECKPOINTS), Get(thread, STOPPED))
        if records:
            await _tag(tx, Source(client, thread, marker.served_at), codec, records)
        elif NAME in (attributes := await client.get_attributes(thread)).get(FRAMEWORK, ()):
            tx.set_attributes(thread, {})
        else:
            tx.abort()
            return 1 if attributes else int(marker.served_at)  # Any others are the application's.
        return await tx.commit()

    return await retry_conflicts(client, attempt)


async def _tag(tx: AsyncTransaction, source: Source, codec: Codec, records: list[Any]) -> None:
    client: Any = source.client
    metadata, tags, times = [], [], []
    for record in records:
        graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, record.key)
        metadata.append(await metadata_of(client, codec, graph, record))
        tags += record.value.get(RUN_TAGS, ())
        times.append(time_of_id(checkpoint_id))
    own = {FRAMEWORK: [NAME]} | ({} if all(times) else {UNORDERED: ["true"]})
    if status := await summary.status(source):
        own[STATUS] = [status]
    tx.set_attributes(
        source.agent_id,
        own | Labels.of(metadata, tags).attributes(),
        sort_key=max(map(sort_key_of, filter(None, times)), default=None),
    )
