"""Erases what deleted checkpoints left in a thread's history, and keeps the other checkpoints.

Checkpoints share the pieces of their channels, and an erasure selects versions by age, not one by
one. So, like a copying garbage collector, this rewrites everything that is still needed, byte for
byte, and then erases all that is older. Every intermediate state reads correctly, the thread may
run meanwhile, and an interrupted call can be repeated.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

from statehouse import ConflictError, InvalidRequestError, NotFoundError, TrimmedError
from statehouse.integrations.batching import batches
from statehouse.integrations.deletion import erase_values
from statehouse.integrations.langgraph import transcripts, writing
from statehouse.integrations.langgraph.reading import load_channel, read_channels
from statehouse.integrations.langgraph.records import (
    CHANNELS,
    CHECKPOINTS,
    NEWEST,
    THREAD_KEYS,
    TRANSCRIPTS,
    WRITES,
    LostValueError,
    Place,
    RawCodec,
    as_json,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from statehouse.integrations.clients import Plan
    from statehouse.integrations.langgraph.records import Codec
    from statehouse.integrations.langgraph.writing import Written

    Begin = Callable[..., Any]

_REASON: Final = "erasing deleted checkpoints"


def copies_of(client: Any, thread: str) -> Plan[set[str]]:
    """The agents that descend from any generation of a thread."""
    try:
        reach = yield client.erase(thread, everything=True, forks=True, remove=True, dry_run=True)
    except NotFoundError:
        return set()
    copies = {fork.agent for fork in reach.forks}
    copies |= {copy.agent for copy in reach.remaining if copy.relation == "fork"}
    # The dry run leaves out an unchanged copy whose name an unrelated agent had before.
    return copies | {fork.agent_id for fork in (yield client.lineage(thread)).forks}


def check_no_copies(client: Any, thread: str) -> Plan[None]:
    """Rejects a thread with live copies, which still read the history that would be erased."""
    for copy in sorted((yield from copies_of(client, thread))):
        if (yield client.list_keys(copy, prefix=CHECKPOINTS, limit=1)):
            raise InvalidRequestError(
                f"thread {copy!r} is a copy of {thread!r} and would lose its checkpoints, so"
                f" nothing of {thread!r} was deleted. Delete the copy first, or delete the whole"
                " thread, which also erases its copies"
            )


def erase_deleted(client: Any, codec: Codec, begin: Begin, thread: str) -> Plan[None]:
    """Erases every value of the saver that no live checkpoint of the thread needs."""
    start = (yield client.get_state(thread, NEWEST)).served_at
    begin = partial(begin, client, thread, reason=_REASON)
    # A writer that finds its pointer deleted writes all channels, and reuses no older piece.
    for keys in batches((yield client.list_keys(thread, prefix=NEWEST)), len):
        tx = begin()
        for key in keys:
            tx.delete(thread, key)
        yield tx.commit()
    while True:
        with suppress(ConflictError):
            yield from _rewrite_rows(client, codec, begin, thread, start)
            break
    written: dict[Place, Written | None] = {}
    for key in (yield client.list_keys(thread, prefix=CHECKPOINTS)):
        place, _ = Place.of_checkpoint(thread, key)
        written[place] = yield from _rewrite(client, begin, place, key, written.get(place))
    yield from erase_values(
        client, thread, prefixes=[THREAD_KEYS], before=start, actor="langgraph", reason=_REASON
    )


def _rewrite_rows(client: Any, codec: Codec, begin: Begin, thread: str, start: int) -> Plan[None]:
    """Rewrites the pending writes and the reachable transcript entries from before `start`."""
    logs = yield client.scan_prefix(thread, TRANSCRIPTS)
    unreachable = yield from _unreachable_entries(client, codec, thread, logs)
    rows = [row for row in logs if row.key not in unreachable]
    rows += yield client.scan_prefix(thread, WRITES)
    # Pieces are deleted, so that a large checkpoint in flight cannot commit on top of old ones.
    rows += yield client.scan_prefix(thread, CHANNELS)
    old = sorted((row for row in rows if row.commit_ts < start), key=lambda row: row.commit_ts)
    for batch in batches(old, _size_bytes):
        tx = begin()
        for row in batch:
            if row.key.startswith(CHANNELS):
                tx.delete(thread, row.key, if_version=row.version)
            else:
                tx.write(thread, row.key, row.value, if_version=row.version)
        yield tx.commit()


def _size_bytes(row: Any) -> int:
    return len(row.key) + len(row.value if isinstance(row.value, bytes) else as_json(row.value))


def _unreachable_entries(client: Any, codec: Codec, thread: str, logs: list[Any]) -> Plan[set[str]]:
    unreachable: set[str] = set()
    namespaces = (unquote(row.key.removeprefix(TRANSCRIPTS).partition("/")[0]) for row in logs)
    for ns, _ in groupby(namespaces):
        place, refs = Place(thread, ns), []
        for record in (yield client.scan_prefix(thread, place.checkpoints)):
            values = yield from _kept_values(client, codec, place, record)
            refs += transcripts.pointers(values.values())
        unreachable |= transcripts.unreachable_entries(place, refs, logs)
    return unreachable


def _rewrite(
    client: Any, begin: Begin, place: Place, key: str, written: Written | None
) -> Plan[Written | None]:
    """Commits a checkpoint again, unless it is deleted meanwhile; returns what is written then."""
    codec = RawCodec()
    while (record := (yield client.get_state(place.thread, key))).exists:
        content = dict(record.value)
        stored, parent_id = content.pop("values"), content.pop("parent")
        metadata = content.pop("metadata")
        values = yield from _kept_values(client, codec, place, record)
        lost = tuple(name for name in stored if name not in values)
        content["channel_values"] = values
        checkpoint = writing.Checkpoint(content, metadata, parent_id, values, lost)
        unchanged = partial(_begin_unchanged, begin, place.thread, record)
        try:
            _, written = yield from writing.put(
                client, codec, unchanged, place, written, checkpoint
            )
            break
        except ConflictError:
            written = None
    return written


def _begin_unchanged(begin: Begin, thread: str, record: Any) -> Any:
    tx = begin()
    tx.require(thread, record.key, version=record.version)
    return tx


def _kept_values(client: Any, codec: Codec, place: Place, record: Any) -> Plan[dict[str, Any]]:
    """The values of a checkpoint's channels, without those that were erased or trimmed."""
    with suppress(LostValueError, TrimmedError):
        rows = yield client.scan_prefix(place.thread, place.channels, at=record.commit_ts)
        channels = read_channels(codec, place, record, rows)
        return {name: value for name, (_, value) in channels.items()}
    values = {}
    for name in record.value["values"]:
        with suppress(LostValueError):
            values[name] = yield from load_channel(client, codec, place, record, name)
    return values
