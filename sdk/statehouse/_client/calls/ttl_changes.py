"""Finds the keys that a diff leaves out, because only their TTL differs."""

from contextlib import aclosing
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls import reads, replay
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.diff import Diff, KeyChange
from statehouse.models.events import ForkChange, RemovalChange

_REPLAYED_COMMITS_MAX: Final = 1000
"""After this many commits, comparing an agent's keys is likely to cost less than replaying."""


async def changes_of_ttl(
    session: Session, diff: Diff, prefix: str, *, since: int
) -> list[KeyChange]:
    """Return the keys whose TTL alone differs between a diff's sides.

    `since` is a commit at which the agent of the second side had the state of the first.
    """
    written = await _keys_written_since(session, diff, prefix, since)
    if written is None:
        written = await _keys_of_other_commits(session, diff, prefix)
    equal = sorted(written.difference(change.key for change in diff.keys))
    old, new = [
        (await reads.lifetimes(session, diff.namespace, *side, equal)).ttls for side in _sides(diff)
    ]
    keys = [key for key in equal if old.get(key) != new.get(key)]

    changes = []
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        batch = keys[start : start + GET_MANY_KEYS_MAX]
        fields: dict[str, Any] = {"namespace": diff.namespace, "keys": batch}
        sides = []
        for agent_id, at in _sides(diff):
            request = requests.build(state.GetManyRequest, agent_id=agent_id, at=at, **fields)
            sides.append(await reads.get_many(session, request))
        for before, after in zip(*sides, strict=True):
            if before.exists and after.exists:
                changes.append(KeyChange(before.key, before, after))
    return changes


def _sides(diff: Diff) -> list[tuple[str, int]]:
    return [(diff.agent_id, diff.a), (diff.other, diff.b)]


async def _keys_written_since(
    session: Session, diff: Diff, prefix: str, since: int
) -> set[str] | None:
    """Return the keys written up to a diff's second side, or None if a short replay cannot tell."""
    if since >= diff.b:
        return set()
    # Without the prefix, which would hide that the agent was replaced by a fork.
    span = diff.namespace, diff.other, since + 1, diff.b
    request = requests.replay(*span, limit=_REPLAYED_COMMITS_MAX, preview_bytes=0)
    try:
        async with aclosing(replay.events(session, request)) as batches:
            events = [event async for batch in batches for event in batch]
    except errors.TrimmedError:
        return None
    operations = [operation for event in events for operation in event.operations]
    is_replaced = any(isinstance(op.system_change, ForkChange | RemovalChange) for op in operations)
    if is_replaced or len(events) == _REPLAYED_COMMITS_MAX:
        return None
    return {op.key for op in operations if op.system_change is None and op.key.startswith(prefix)}


async def _keys_of_other_commits(session: Session, diff: Diff, prefix: str) -> set[str]:
    """Return the keys that have a value on both of a diff's sides, from different commits."""
    fields: dict[str, Any] = {"namespace": diff.namespace, "prefix": prefix, "preview_bytes": 0}
    commits = []
    for agent_id, at in _sides(diff):
        request = requests.build(state.ScanRequest, agent_id=agent_id, at=at, **fields)
        records, _ = await reads.scan(session, request)
        commits.append({record.key: record.commit_ts for record in records})
    old, new = commits
    return {key for key in old.keys() & new.keys() if old[key] != new[key]}
