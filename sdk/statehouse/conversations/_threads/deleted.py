"""Finds the deletion of a thread, so that `explain` and the console can show what came before it.

This is for those who debug an application. Whatever its customers read, such as a chat history or
a list of threads, must go on treating a deleted thread as absent.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, Literal

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._values.formatting import format_ts
from statehouse.conversations._decoding.decoders import installed
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.detection import detect
from statehouse.conversations.model import Conversation, Placeholder
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.models.events import ErasureChange
from statehouse.models.state import At

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

History = Literal["kept", "erased", "trimmed"]

_EVENTS_EXAMINED: Final = 20
"""How many of a deleted thread's last events are searched for an erasure."""


@dataclass(frozen=True, slots=True)
class Deletion:
    """The end of a thread.

    Attributes:
        commit_ts: The first commit of the deletion.
        committed_at: Its time, or None if retention has trimmed that commit.
        history: What has become of the thread's contents since.
    """

    commit_ts: int
    committed_at: datetime | None
    history: History

    @property
    def last_intact_ts(self) -> int:
        """The point at which to read the thread, if its history is kept."""
        return self.commit_ts - 1

    @property
    def outcome(self) -> str:
        """A sentence that says what can still be shown."""
        return {
            "kept": "This is how it was just before that.",
            "erased": "Its history was erased.",
            "trimmed": "Retention has trimmed its history.",
        }[self.history]

    def notice(self, agent_id: str) -> str:
        """Return the sentences that say when the thread was deleted, and what is left of it."""
        time = f" at {format_ts(self.committed_at)}" if self.committed_at else ""
        return f"{agent_id!r} was deleted{time}, in commit {self.commit_ts}. {self.outcome}"


@for_both_clients
async def find_deletion(
    client: AsyncStatehouse, agent_id: str, at: At | None = None
) -> Deletion | None:
    """Return the last deletion of an agent that has no conversation at a point.

    The result is None if the agent was not deleted, or if its history shows that it was no thread.
    """
    pinned: Any = client.as_of(at, agent_id)
    source = Source(client, agent_id, (await pinned).commit_ts)
    commit_ts = await _deleted_at(source)
    if not commit_ts:
        return None
    history = await _history_before(source, commit_ts)
    if history is None:
        return None
    committed_at = None
    with suppress(TrimmedError):
        async for event in client.replay(agent_id, commit_ts, commit_ts, preview_bytes=0):
            committed_at = event.committed_at
    return Deletion(commit_ts, committed_at, history)


async def _deleted_at(source: Source) -> int:
    """Return the commit that removed an agent or deleted its framework's keys, or else 0."""
    removed_at = 0
    # If the agent has keys again, they are its present, and what was removed is another agent.
    if not await source.keys("", limit=1):
        lineage = await source.client.lineage(source.agent_id, at=source.commit_ts, forks=False)
        removed_at = lineage.removed_at
    # A thread's keys can be deleted first, and its agent removed later.
    for point in (source.commit_ts, removed_at - 1):
        for decoder in installed() if point > 0 else ():
            if deleted_at := await decoder.keys_deleted_at(replace(source, commit_ts=point)):
                return deleted_at
    return removed_at


async def _history_before(source: Source, deleted_at: int) -> History | None:
    """Return what is left of a deleted thread, or None if nothing shows that it was a thread."""
    before = replace(source, commit_ts=deleted_at - 1)
    try:
        decoder, paths = await detect(before)
        page = await decoder.read(before, paths, paths[0], 1, None) if decoder else None
    except TrimmedError:
        return "erased" if await _was_erased_since(source, deleted_at) else "trimmed"
    if page is None:
        return "erased" if await _was_erased_since(source, deleted_at) else None
    return "erased" if _is_wholly_erased(page) else "kept"


def check_not_erased(page: Conversation) -> None:
    """Raise NotFoundError if an erasure has left nothing of a page to explain."""
    if _is_wholly_erased(page):
        raise NotFoundError(f"{page.agent_id!r} is a thread whose history was erased")


def _is_wholly_erased(page: Conversation) -> bool:
    """Return whether an erasure has left nothing of a page's messages or other state."""
    texts = [message.text for message in page.messages]
    is_erased = [isinstance(text, Placeholder) and text.reason == "erased" for text in texts]
    return bool(texts) and all(is_erased) and not any(step.updates for step in page.steps)


async def _was_erased_since(source: Source, deleted_at: int) -> bool:
    """Return whether an agent, or all keys of a framework in it, were erased after a deletion."""
    events = source.client.replay(
        source.agent_id, end_ts=source.commit_ts, last=_EVENTS_EXAMINED, preview_bytes=0
    )
    later = [event async for event in events if event.commit_ts >= deleted_at]
    changes = [operation.system_change for event in later for operation in event.operations]
    for change in changes:
        if not isinstance(change, ErasureChange) or change.key or 0 < change.before < deleted_at:
            continue
        owners = [item for item in installed() if item.owns(source.agent_id, change.prefix)]
        if not change.prefix or owners:
            return True
    return False
