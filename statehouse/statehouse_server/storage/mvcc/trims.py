"""Distinguishes trimmed history from history that never existed or was lost."""

from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import (
    CompactedRange,
    compacted_range_at,
    decode_compacted_range,
    is_compacted_range,
    watermark_of,
)
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, agent_of, names, u64
from statehouse_server.core.model import Event, EventBody, Metadata
from statehouse_server.storage.table_rows import Rows, missing_event

_NO_METADATA = Metadata()


def trimmed_state(rows: Rows, key: bytes) -> RequestError:
    """Returns the error for reading a key, given as a row key, at a trimmed point."""
    earliest = watermark_of(rows, agent_of(key)).state
    _, agent_id, name = names(key)
    return RequestError(
        Reason.TRIMMED,
        f"the value of key {name!r} of agent {agent_id!r} at that point is no longer kept; the "
        f"agent's state is complete from commit_ts {earliest} on",
        earliest=earliest,
    )


def trimmed_agent(agent_id: str, earliest: int) -> RequestError:
    """Returns the error for listing an agent's keys at a point where they were freed."""
    return RequestError(
        Reason.TRIMMED,
        f"the keys of agent {agent_id!r} at that point are no longer kept; the agent's state is "
        f"complete from commit_ts {earliest} on",
        earliest=earliest,
    )


def committed_by_us(rows: Rows, commit_ts: int) -> int:
    """Returns the time of a commit or, if it was trimmed, of the end of its compacted range."""
    entry = rows.first(Table.EVENTS, u64(commit_ts))
    if entry is None:
        raise missing_event(commit_ts)
    if is_compacted_range(entry[1]):
        return decode_compacted_range(*entry).committed_at_us
    return codec.decode_event(entry[1]).committed_at_us


def trimmed_events(earliest: int) -> RequestError:
    """Returns the error for a replay that starts in trimmed history."""
    return RequestError(
        Reason.TRIMMED,
        f"some events before commit_ts {earliest} are no longer kept; start there, or omit the "
        "start to get the remaining events",
        earliest=earliest,
    )


def last_commit_at(
    rows: Rows, time_us: int, commit_ts: int, last: int, *, before_compacted: bool = False
) -> int:
    """Advances `commit_ts` to the last commit up to `last` that is not later than `time_us`.

    This is needed because trimming deletes rows of the time index, even some that were shared with
    a retained event. If the time falls into a compacted range, returns the range's last commit, or
    with `before_compacted` the commit before the range.
    """
    while commit_ts < last:
        entry = rows.first(Table.EVENTS, u64(commit_ts + 1))
        if entry is None:
            raise missing_event(commit_ts + 1)
        if not is_compacted_range(entry[1]):
            if codec.decode_event(entry[1]).committed_at_us > time_us:
                return commit_ts
            commit_ts += 1
            continue
        compacted = decode_compacted_range(*entry)
        if compacted.committed_at_us > time_us:
            return commit_ts if before_compacted else compacted.last
        commit_ts = compacted.last
    return commit_ts


def trimmed_event(rows: Rows, commit_ts: int) -> Event:
    """Returns the placeholder for a trimmed event; MissingRowError if it was not trimmed."""
    compacted = compacted_range_at(rows, commit_ts)
    if compacted is None:
        raise missing_event(commit_ts)
    return compacted_event(compacted._replace(first=commit_ts, last=commit_ts))


def compacted_event(compacted: CompactedRange) -> Event:
    """Returns the placeholder for a range of trimmed events."""
    body = EventBody(compacted.last, compacted.committed_at_us, "", b"", 0, _NO_METADATA, (), ())
    fields = compacted.hash, _NO_METADATA, compacted.previous_hash
    return Event(body, (), (), *fields, trimmed_from=compacted.first)
