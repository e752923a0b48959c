"""Identifies the nodes of imported tasks, which many releases of the savers did not store.

A task's id is a hash of its checkpoint, node and triggers (`prepare_single_task` in LangGraph), so
hashing each candidate finds the node or nothing, but never a wrong one.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from uuid import UUID

from xxhash import xxh3_128_digest

from statehouse.integrations.langgraph._decoder.serialization import loads
from statehouse.integrations.langgraph._format.layout import BRANCH, SENDS, START, join_of
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint


def nodes_by_task(ns: str, checkpoint: Checkpoint) -> dict[str, str]:
    """Return the nodes of the tasks that a checkpoint may have started, by task id."""
    nodes = {}
    with suppress(KeyError, TypeError, ValueError):  # The source may hold any data.
        seed, step = UUID(checkpoint.content["id"]).bytes, checkpoint.metadata["step"] + 1
        for node, trigger in _candidates(checkpoint.content):
            name = f"{ns}|{node}" if ns else node
            digest = xxh3_128_digest(seed + f"{name}{step}{node}{trigger}".encode())
            nodes[str(UUID(bytes=digest))] = node
    return nodes


def _candidates(content: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each node with the text by which LangGraph identifies what started it."""
    yield START, f"__pregel_pull{START}"
    joins: dict[str, list[str]] = defaultdict(list)
    for channel in sorted(content["channel_versions"]):
        if join := join_of(channel):
            joins[join.node].append(channel)
        elif channel.startswith(BRANCH):
            joins.setdefault(channel.removeprefix(BRANCH), [])
    for node, channels in joins.items():
        yield node, f"__pregel_pull{BRANCH}{node}{''.join(channels)}"
    if sends := content["channel_values"].get(SENDS):
        for index, send in enumerate(loads(*sends)):
            yield send["node"], f"__pregel_push{index}"
