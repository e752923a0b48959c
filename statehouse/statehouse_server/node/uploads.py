"""Discards abandoned uploads. The leader finds them, and the state machine checks the time."""

import asyncio
import contextlib
from typing import Final

from statehouse_server.core.errors import RequestError
from statehouse_server.core.model import CloseUpload, Submission
from statehouse_server.node.worker import WorkerHost
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import CorruptBlockError

_POLL_S: Final = 60.0


async def close_idle_uploads(node: WorkerHost, store: StateStore) -> None:
    """Run until cancelled."""
    while True:
        await asyncio.sleep(_POLL_S)
        await close_idle_once(node, store)


async def close_idle_once(node: WorkerHost, store: StateStore) -> None:
    """Close the uploads that are idle now, if this node is the leader."""
    if not node.is_leader():
        return
    with contextlib.suppress(RequestError, CorruptBlockError):  # The next poll tries again.
        with store.view() as view:
            idle = list(view.parts.idle_uploads(store.cluster_clock.now_us()))
        for user, upload_id in idle:
            close = CloseUpload(upload_id, if_idle=True)
            await node.commit(Submission(0, 0, b"", user, upload=close))
