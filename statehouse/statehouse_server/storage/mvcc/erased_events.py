"""Applies erasures to the events of one replay.

A fork's events include its ancestors', so they need the fork's masks (core/erasures.py). And a
reader that was given a value must also be given its erasure, even if an ancestor committed that
after the fork began. Erasures that cannot affect the reader are left out: they would disclose the
names of keys that it may not read.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import structs

from statehouse_server.core import codec, system_records
from statehouse_server.core.erasures import erasures_of
from statehouse_server.core.keys import Table, record_key, record_place, terminated
from statehouse_server.core.model import Kind, Record
from statehouse_server.storage.table_rows import YieldPoint

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator, Sequence

    from statehouse_server.core.model import Event, EventOperationRow
    from statehouse_server.storage.mvcc.lineage import LineageSegment
    from statehouse_server.storage.table_rows import Rows

_TOMBSTONE: Final = Kind.TOMBSTONE.value


def later_erasures(
    rows: Rows, levels: Sequence[LineageSegment], first: int, last: int
) -> dict[int, int]:
    """Finds the erasures from first to last that ancestors committed after the fork left them.

    Returns the index of the ancestor's level by the erasure's commit_ts.
    """
    found: dict[int, int] = {}
    # A reused name can have two levels; the nearer one accounts for all that follows its start.
    ends = {level.agent: level.since for level in levels[:1]}
    for index, level in enumerate(levels[1:], 1):
        # A fork point can precede the parent's generation, and so can the erasures after it.
        after = max(first - 1, level.through, level.since)
        end = min(last, ends.get(level.agent, last))
        ends[level.agent] = level.since
        for erasure in erasures_of(rows, level.agent, after, end):
            found[erasure.commit_ts] = index
    return found


def with_erasures(
    rows: Rows,
    events: Iterable[Event | None],
    levels: Sequence[LineageSegment],
    later: dict[int, int],
    prefix: str,
) -> Iterator[Event | None]:
    """Masks inherited values, and leaves out the erasures that do not affect the reader.

    later: the result of `later_erasures`. prefix: of the keys that the reader follows.
    """
    has_masks = any(level.mask for level in levels)
    yield_point = YieldPoint()
    for event in events:
        if event is None or not event.rows or event.rows[0].key != system_records.ERASED:
            yield masked_event(event, levels) if event is not None and has_masks else event
            continue
        erasure = _within(system_records.erasure_of(event.values[0]), prefix)
        index = later.get(event.commit_ts)
        ancestors = () if index is None else levels[index:]
        if erasure is not None and not ancestors:
            yield event
        elif erasure is not None and (
            yield from _covers_any(rows, erasure, ancestors, yield_point)
        ):
            yield structs.replace(event, erases_through=ancestors[0].through)
        elif yield_point.due():
            yield None


def masked_event(event: Event, levels: Sequence[LineageSegment]) -> Event:
    """Returns an event without the values that an agent with these levels may no longer read."""
    hidden = [_is_masked_write(row, event.commit_ts, levels) for row in event.rows]
    if any(hidden):
        values = zip(hidden, event.values, strict=True)
        salts = zip(hidden, event.salts, strict=False)
        event = structs.replace(
            event,
            values=[codec.ERASED if is_hidden else value for is_hidden, value in values],
            salts=[b"" if is_hidden else salt for is_hidden, salt in salts],
        )
    if event.context is None or not event.context.before:
        return event
    before = [record and _masked_record(record, levels) for record in event.context.before]
    return structs.replace(event, context=structs.replace(event.context, before=before))


def _level_at(levels: Sequence[LineageSegment], commit_ts: int) -> LineageSegment:
    """The level that a commit belongs to, if it belongs to any."""
    return next((level for level in reversed(levels) if commit_ts <= level.through), levels[0])


def _is_masked_write(
    row: EventOperationRow, commit_ts: int, levels: Sequence[LineageSegment]
) -> bool:
    level = _level_at(levels, commit_ts)
    return (
        row.kind != _TOMBSTONE
        and level.agent == terminated(row.namespace) + terminated(row.agent_id)
        and level.mask.covers(terminated(row.key), commit_ts)
    )


def _masked_record(record: Record, levels: Sequence[LineageSegment]) -> Record:
    mask = _level_at(levels, record.commit_ts).mask
    if record.kind == _TOMBSTONE or not mask.covers(terminated(record.key), record.commit_ts):
        return record
    place = record.version, record.commit_ts, record.committed_at_us
    return Record(record.key, _TOMBSTONE, b"", *place, erased=True)


def _within(erasure: system_records.Erasure, prefix: str) -> system_records.Erasure | None:
    """Narrows an erasure to the keys with a prefix; None: it covers none of them."""
    if (erasure.key or erasure.prefix).startswith(prefix):
        return erasure
    if not erasure.key and prefix.startswith(erasure.prefix):
        return structs.replace(erasure, prefix=prefix)
    return None


def _covers_any(
    rows: Rows,
    erasure: system_records.Erasure,
    levels: Sequence[LineageSegment],
    yield_point: YieldPoint,
) -> Generator[None, None, bool]:
    """Returns whether an erasure covers a version of these levels; yields during a long scan."""
    for level in levels:
        last = min(level.through, erasure.before - 1) if erasure.before else level.through
        inside = level.agent + erasure.stored_prefix
        start = inside if erasure.stored_prefix else inside + b"\x01"
        for key, _ in rows.forward(Table.LATEST, start, inside):
            found = rows.first(Table.RECORDS, record_key(key, last))
            if found and found[0].startswith(key) and record_place(found[0])[0] > level.since:
                return True
            if yield_point.due():
                yield None
    return False
