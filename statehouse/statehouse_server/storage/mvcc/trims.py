"""Tells what was trimmed from what was never there, and from what is lost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    compacted_range_at,
    decode_compacted_range,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_of, names, u64
from statehouse_server.core.model import Event, EventBody, Metadata
from statehouse_server.storage.table_rows import lost

if TYPE_CHECKING:
    from statehouse_server.storage.table_rows import Rows

_NO_METADATA = Metadata()


def trimmed_state(rows: Rows, key: bytes) -> RequestError:
    """The refusal to tell what a key, as stored, held at a point that is trimmed."""
    earliest = watermark_of(rows, agent_of(key)).state
    _, agent_id, name = names(key)
    return RequestError(
        Reason.TRIMMED,
        f"what key {name!r} of agent {agent_id!r} held then is no longer kept; the agent's state "
        f"is complete from commit_ts {earliest} on",
        earliest=earliest,
    )


def trimmed_events(earliest: int) -> RequestError:
    """The refusal to tell all events from a point on."""
    return RequestError(
        Reason.TRIMMED,
        f"some events before commit_ts {earliest} are no longer kept; begin there, or name no "
        "start, to get what is left",
        earliest=earliest,
    )


def require_compacted(rows: Rows, commit_ts: int) -> None:
    """Raises MissingRowError if an event that is missing was not trimmed."""
    if compacted_range_at(rows, commit_ts) is None:
        raise lost(commit_ts)


def last_by(
    rows: Rows, time_us: int, commit_ts: int, last: int, *, before_fold: bool = False
) -> int:
    """Returns the last commit up to `last` that was made by a time, as `commit_ts` was.

    Trimming removes moments: also one that began with an event that stayed. Of folded events that
    were only begun by then it returns the last, or the one before them.
    """
    while commit_ts < last:
        found = rows.first(Table.EVENTS, u64(commit_ts + 1))
        if found is None:
            raise lost(commit_ts + 1)
        if not is_compacted_range(found[1]):
            if codec.decode_event(found[1]).committed_at_us > time_us:
                return commit_ts
            commit_ts += 1
            continue
        fold = decode_compacted_range(*found)
        if fold.committed_at_us > time_us:
            return commit_ts if before_fold else fold.last
        commit_ts = fold.last
    return commit_ts


def trimmed_event(rows: Rows, commit_ts: int) -> Event:
    """Returns what stands for an event that was trimmed; MissingRowError if it was not."""
    fold = compacted_range_at(rows, commit_ts)
    if fold is None:
        raise lost(commit_ts)
    return compacted_event(
        commit_ts, fold.committed_at_us, commit_ts, fold.hash, fold.previous_hash
    )


def compacted_event(
    commit_ts: int, committed_at_us: int, first: int, its_hash: bytes, previous_hash: bytes
) -> Event:
    """Returns one event that stands for all from `first` on."""
    body = EventBody(commit_ts, committed_at_us, "", b"", 0, _NO_METADATA, (), ())
    return Event(body, (), (), its_hash, previous_hash, trimmed_from=first)
