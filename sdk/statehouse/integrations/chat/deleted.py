"""Finds the messages that a chat once had, and tells abandoned ones from those that were dropped.

A chat has no branches. To regenerate an answer or to edit a question, an application deletes the
last messages and appends new ones. The deleted messages stay in the agent's history.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from statehouse.conversations._decoding.sessions import Entry, read_value
from statehouse.conversations._decoding.source import Source
from statehouse.conversations.model import Placeholder
from statehouse.integrations.chat.layout import COMPACTED, ITEMS
from statehouse.models.events import ReplayEvent


@dataclass(frozen=True, slots=True)
class DeletedItem:
    """A message that was deleted.

    Attributes:
        entry: The message as it was written, or a placeholder if retention has removed it.
        deleted_at: The commit that deleted it.
        is_abandoned: Whether the chat went back to before it. Otherwise it was dropped from the
            start or the middle, as in order to shorten the prompt.
    """

    entry: Entry
    deleted_at: int
    is_abandoned: bool


@dataclass(slots=True)
class _Lifetime:
    """The commits that wrote and deleted a key. `deleted_at` is None if it still exists."""

    written_at: int
    deleted_at: int | None = None


async def deleted_items(
    source: Source,
    events: Sequence[ReplayEvent],
    page: Sequence[Entry],
    *,
    after: str | None,
    before: str | None,
) -> list[DeletedItem]:
    """Return the deleted messages between two keys, in order.

    Those that were erased, or replaced by a compaction, are left out.

    Args:
        source: The chat.
        events: The commits that wrote the messages between those keys, up to that of `before`.
        page: The messages between them that still exist.
        after: The first key of the page, or None if it is the first page.
        before: The first key of the next page, or None if it is the last page.
    """
    lifetimes = _lifetimes(events)
    existing = {entry.row.key for entry in page}
    missing = []
    for key in sorted(lifetimes):
        is_in_range = (after is None or key > after) and (before is None or key < before)
        if is_in_range and key not in existing:
            missing.append(key)
    if not missing:
        return []

    # The events end with the page, but a message can be deleted at any later time.
    deleted_later = [source.key(key) for key in missing if lifetimes[key].deleted_at is None]
    for row in await source.records(deleted_later):
        if not row.exists:
            lifetimes[row.key].deleted_at = row.commit_ts
    deletions = {lifetimes[key].deleted_at for key in missing}
    compactions = await _compactions(source, events, deletions)
    abandoned = _deleted_from_the_end(lifetimes)

    keys = [key for key in missing if lifetimes[key].deleted_at not in compactions]
    rows = await source.versions([source.key(key, at=lifetimes[key].written_at) for key in keys])
    items = []
    for key, version in zip(keys, rows, strict=True):
        lifetime = lifetimes[key]
        if lifetime.deleted_at is None:
            continue
        if not isinstance(version, Placeholder):
            entry = Entry(version, read_value(version))
        elif version.reason == "trimmed":
            entry = Entry.unreadable(key, lifetime.written_at, version)
        else:
            continue
        items.append(DeletedItem(entry, lifetime.deleted_at, is_abandoned=key in abandoned))
    return items


def _lifetimes(events: Sequence[ReplayEvent]) -> dict[str, _Lifetime]:
    lifetimes: dict[str, _Lifetime] = {}
    for event in events:
        for operation in event.operations:
            if not operation.key.startswith(ITEMS):
                continue
            if not operation.deleted:
                lifetimes[operation.key] = _Lifetime(written_at=event.commit_ts)
            elif operation.key in lifetimes:
                lifetimes[operation.key].deleted_at = event.commit_ts
    return lifetimes


async def _compactions(
    source: Source, events: Sequence[ReplayEvent], commits: set[int | None]
) -> set[int]:
    """Return which of these commits are compactions. `events` may lack the later ones."""
    known = {event.commit_ts: event for event in events}
    for commit_ts in commits:
        if commit_ts is not None and commit_ts not in known:
            for event in await replace(source, commit_ts=commit_ts).events(ITEMS, commit_ts):
                known[event.commit_ts] = event
    return {commit_ts for commit_ts, event in known.items() if event.metadata.reason == COMPACTED}


def _deleted_from_the_end(lifetimes: dict[str, _Lifetime]) -> set[str]:
    """Return the keys whose deletion left no later message in the chat.

    For example, of the messages 1 to 4, deleting 3 and 4 abandons them. Deleting 1 and 2 does not,
    because the chat goes on with 3 and 4.
    """
    keys = set()
    # Of the later messages that outlive a deletion, the first was also written first.
    later: list[_Lifetime] = []
    for key in sorted(lifetimes, reverse=True):
        deleted_at = lifetimes[key].deleted_at
        if deleted_at is None:
            later.clear()
        else:
            while later and later[-1].deleted_at is not None and later[-1].deleted_at <= deleted_at:
                later.pop()
            if not later or later[-1].written_at >= deleted_at:
                keys.add(key)
        later.append(lifetimes[key])
    return keys
