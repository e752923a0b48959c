"""Finds the chunks (parts) of the large values that an erasure of a key or a prefix covers.

An upload is the parts of one write, named by their common key prefix. Its marker record names the
owner: the key that the value was written to. See `_values/parts.py`.
"""

from contextlib import aclosing
from dataclasses import replace
from typing import Any

from statehouse_proto.v2 import state_pb2 as state

from statehouse._calls import reads, replay
from statehouse._session.session import Session
from statehouse._values import parts
from statehouse._wire import requests
from statehouse.models.events import ErasureChange
from statehouse.models.state import Get, Scan


async def part_erasures(
    session: Session, namespace: str, agent_id: str, change: ErasureChange
) -> list[ErasureChange]:
    """Return the erasures of the parts. Some may select nothing.

    Parts are written before their value. If `before` excludes a current value, its parts are
    excluded too.
    """
    key, prefix = change.key, change.prefix
    parts_prefix = parts.parts_of_key(key) if key else prefix and parts.parts_of_prefix(prefix)
    if not parts_prefix or (key or prefix).startswith(parts.PARTS):
        return []
    change = replace(change, key="", prefix=parts_prefix)
    upload_starts = (
        await _retained_uploads(session, namespace, agent_id, change) if change.before else {}
    )
    if not upload_starts:
        return [change]
    start = min(upload_starts.values())
    request = requests.replay(
        namespace, agent_id, start, change.before - 1, prefix=parts_prefix, preview_bytes=0
    )
    async with aclosing(replay.events(session, request)) as batches:
        events = [event async for batch in batches for event in batch]
    keys = [
        op.key for event in events for op in event.operations if op.key.startswith(parts_prefix)
    ]
    uploads = sorted(set(map(parts.upload_of, keys)) - upload_starts.keys())
    return [replace(change, before=start), *(replace(change, prefix=name) for name in uploads)]


async def _retained_uploads(
    session: Session, namespace: str, agent_id: str, change: ErasureChange
) -> dict[str, int]:
    """Return the first commit of each upload that was in progress at the `before` cutoff."""

    async def read(query: Get | Scan, **options: Any) -> Any:
        queries = [requests.query(namespace, query)]
        request = requests.build(state.ReadManyRequest, queries=queries, **options)
        return (await reads.read_many(session, request))[0][0]

    starts: dict[str, int] = {}
    for row in await read(Scan(agent_id, change.prefix), preview_bytes=0):
        if row.commit_ts < change.before:
            upload = parts.upload_of(row.key)
            starts[upload] = min(row.commit_ts, starts.get(upload, row.commit_ts))
    retained_uploads = {}
    for upload, start in starts.items():
        marker = await read(Get(agent_id, upload + parts.OWNER))
        owner = await read(Get(agent_id, marker.value)) if marker.exists else None
        if owner and owner.commit_ts >= change.before and parts.refers_to(owner, upload):
            retained_uploads[upload] = start
    return retained_uploads
