# Generated from _async/undo.py by scripts/generate_sync.py; do not edit.
"""Writes earlier values back: those from before one commit, or those of a moment.

They are verified first, for what was changed on a disk would become a commit of its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from statehouse_proto.v2.state_pb2 import GetManyRequest

from statehouse._calls import reads
from statehouse.errors import InvalidRequestError
from statehouse.limits import METADATA_CAUSES_MAX
from statehouse.managed import check_unmanaged

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import timedelta

    from statehouse._sync.client import Statehouse
    from statehouse._sync.transaction import Transaction
    from statehouse.models.leases import HeldLease
    from statehouse.models.state import At, StateResult


def revert(
    client: Statehouse,
    agent_id: str,
    commit_ts: int,
    namespace: str | None,
    metadata: Mapping[str, Any],
    claim: HeldLease | None = None,
) -> int:
    """Gives each key that the commit wrote the value it had before; returns the new commit_ts."""
    versions: dict[str, int] = {}
    causes = {commit_ts}
    for event in client.replay(
        agent_id, commit_ts, commit_ts, namespace, with_before=True, preview_bytes=0
    ):
        versions = {one.key: one.version for one in event.operations if one.mark is None}
        causes |= {one.before.commit_ts for one in event.operations if one.before is not None}
    if not versions:
        raise InvalidRequestError(
            f"commit {commit_ts} wrote no key of agent {agent_id!r}; `replay` shows which did"
        )
    check_unmanaged("revert", agent_id, versions)
    reason = metadata.get("reason") or f"revert of commit {commit_ts}"
    metadata = {"caused_by": _latest(causes), **metadata, "reason": reason}
    with client.begin_transaction(namespace=namespace, **metadata) as tx:
        if claim is not None:
            tx.require(claim)
        # An erasure leaves no new version of a key that is deleted, but it counts for every list.
        tx.list_keys(agent_id, prefix=min(versions), limit=1)
        before = client.get_many(agent_id, versions, namespace, at=commit_ts - 1, verified=True)
        current = client.get_many(agent_id, versions, namespace, preview_bytes=0)
        for key, version in versions.items():
            if current[key].version == version and current[key].commit_ts != commit_ts:
                # A fork under a reused name inherited the same number. This fails for the removal.
                tx.require(agent_id, key, unchanged_since=commit_ts)
            else:
                tx.require(agent_id, key, version=version)
        advice = "write the values that are right now"
        _write_back(client, tx, agent_id, before, commit_ts - 1, advice)
    return tx.commit_ts


def restore(
    client: Statehouse,
    agent_id: str,
    at: At,
    prefix: str,
    namespace: str | None,
    metadata: Mapping[str, Any],
    claim: HeldLease | None = None,
) -> int | None:
    """Makes the agent's keys what they were; returns the commit_ts, None if nothing differed."""
    diff = client.diff(agent_id, at, prefix=prefix, namespace=namespace)
    if not diff:
        return None
    keys = [change.key for change in diff.keys]
    check_unmanaged("partial restore" if prefix else "restore", agent_id, keys)
    causes = {change.before.commit_ts for change in diff.keys if change.before is not None}
    reason = metadata.get("reason") or f"restore of commit {diff.a}"
    metadata = {"caused_by": _latest(causes), **metadata, "reason": reason}
    with client.begin_transaction(namespace=namespace, **metadata) as tx:
        if claim is not None:
            tx.require(claim)
        # Also keys that did not differ, or were not there: others may write to them meanwhile.
        tx._require_unwritten(agent_id, prefix, diff.b)
        before = client.get_many(agent_id, keys, namespace, at=diff.a, verified=True)
        advice = "leave the key out by prefix=, or delete it first"
        _write_back(client, tx, agent_id, before, diff.a, advice)
    return tx.commit_ts


def _latest(causes: set[int]) -> list[int]:
    """The latest causes, as many as a commit can name; `explain` finds the earlier ones by them."""
    written = causes - {0}
    return sorted(written)[-METADATA_CAUSES_MAX:]


def _write_back(
    client: Statehouse,
    tx: Transaction,
    agent_id: str,
    before: dict[str, StateResult],
    at: int,
    advice: str,
) -> None:
    """Writes the values that keys had at a commit_ts; a ttl begins anew.

    advice: ends the error for an erased one.
    """
    if erased := [key for key, one in before.items() if one.erased]:
        raise InvalidRequestError(
            f"what key {erased[0]!r} held at commit {at} was erased, so it cannot come back; "
            f"{advice}"
        )
    live = [key for key, one in before.items() if one.exists]
    ttls: dict[str, timedelta] = {}
    if live:
        fields = {"agent_id": agent_id, "keys": live, "at": at, "preview_bytes": 0}
        request = client._request(GetManyRequest, tx.namespace, with_ttl=True, **fields)
        ttls = client._session.run(reads.get_ttls, request)
    for key, one in before.items():
        if one.exists:
            tx.write(agent_id, key, one.value, ttl=ttls.get(key))
        else:
            tx.delete(agent_id, key)
