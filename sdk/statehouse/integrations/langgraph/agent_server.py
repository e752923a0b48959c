"""Factories for the `langgraph.json` of `langgraph dev` and LangGraph's Agent Server."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from operator import attrgetter
from typing import Any, Final

from statehouse._shared.threads import in_thread
from statehouse.integrations._base.clients import ClientOrUrl
from statehouse.integrations.langgraph._saver.saver import StatehouseSaver
from statehouse.integrations.langgraph._store.store import StatehouseStore

__all__ = ["checkpointer", "store"]

_ADAPTER_MODULE: Final = "langgraph_api._checkpointer._adapter"
_CHANNEL_METHODS: Final = ("aget_transcript", "aget_delta_channel_history")


@asynccontextmanager
async def checkpointer(
    client: ClientOrUrl = None, **options: Any
) -> AsyncIterator[StatehouseSaver]:
    """Open a saver for the lifetime of the server.

    Args:
        client: A client or a URL. Defaults to STATEHOUSE_URL.
        **options: Arguments of `StatehouseSaver`.

    Yields:
        The saver.
    """
    _forward_channel_methods()
    async with await in_thread(partial(StatehouseSaver, client, **options)) as saver:
        yield saver


@asynccontextmanager
async def store(client: ClientOrUrl = None, **options: Any) -> AsyncIterator[StatehouseStore]:
    """Open a store for the lifetime of the server.

    Args:
        client: A client or a URL. Defaults to STATEHOUSE_URL.
        **options: Arguments of `StatehouseStore`.

    Yields:
        The store.
    """
    async with await in_thread(partial(StatehouseStore, client, **options)) as opened:
        yield opened


def _forward_channel_methods() -> None:
    """Make the server's wrapper of a custom checkpointer call the saver's channel methods.

    In langgraph-api 0.16 it inherits them from `BaseCheckpointSaver`, so reading a
    `TranscriptChannel` raises NotImplementedError, and a `DeltaChannel` costs a read per ancestor.
    """
    adapter = getattr(sys.modules.get(_ADAPTER_MODULE), "_CustomCheckpointerAdapter", None)
    for name in _CHANNEL_METHODS:
        if adapter is not None and name not in vars(adapter):
            setattr(adapter, name, property(attrgetter(f"_inner.{name}")))
