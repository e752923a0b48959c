"""Finds out when imported data was written in its source. Its commits have the import's time."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final

from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.content import as_time
from statehouse.conversations.clients import Client
from statehouse.conversations.model import Placeholder
from statehouse.integrations.langgraph._format import layout, store_layout
from statehouse.models import Get
from statehouse.models.events import Read
from statehouse.provenance._history.turns import Agent

_KEYS_OF_A_GRAPH: Final = (layout.CHANNELS, layout.CHECKPOINTS, layout.TRANSCRIPTS, layout.WRITES)
"""In these keys, the next segment names the outer graph or a subgraph."""


async def read_update_time(client: Client, version: Read) -> datetime | None:
    """Return when an imported memory was last updated in its source, if that is stored."""
    source = Source(client, version.agent_id, version.commit_ts)
    (row,) = await source.versions([source.key(version.key)])
    if isinstance(row, Placeholder):
        return None
    try:
        return as_time(store_layout.details_in(row.attachment)["updated_at"])
    except (KeyError, TypeError, ValueError):  # Any client can write any attachment.
        return None


async def earliest_first(client: Client, matches: Mapping[Agent, Sequence[Read]]) -> list[Agent]:
    """Order LangGraph threads by the time of their first match, without decoding them.

    That is the time in the id of the checkpoint that was the newest when the match was written.
    Agents without such an id, such as the sessions of other frameworks, are left out.

    Args:
        client: A client for the agents' namespace.
        matches: The versions in which a search found some words, by agent.
    """
    # An import copies one graph after the other, so commits are in order only within a graph.
    first_commits: dict[tuple[Agent, str], int] = {}
    for agent, versions in matches.items():
        for version in sorted(versions, key=lambda version: version.commit_ts):
            if version.key.startswith(_KEYS_OF_A_GRAPH):
                graph = version.key.split("/")[2]
                first_commits.setdefault((agent, graph), version.commit_ts)

    queries = [
        Get(agent.agent_id, layout.NEWEST + graph, at=commit_ts)
        for (agent, graph), commit_ts in first_commits.items()
    ]
    rows = await Source(client, "", 0).versions(queries)
    times: dict[Agent, datetime] = {}
    for (agent, _), row in zip(first_commits, rows, strict=True):
        time = None if isinstance(row, Placeholder) else layout.time_of_id(str(row.value))
        if time is not None:
            times[agent] = min(time, times.get(agent, time))
    return sorted(times, key=lambda agent: times[agent])
