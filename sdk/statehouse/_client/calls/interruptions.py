"""Finds out for how long the request of an interrupted effect may still be in flight."""

from contextlib import aclosing
from typing import Final

from statehouse_proto.v2 import history_pb2 as wire

from statehouse._client.calls import history, reads
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse.models.effects import Effect

TTL_METADATA: Final = "effect.ttl"
"""A metadata key in the commit that records an interruption: the attempt's TTL in seconds."""


async def remaining_s(
    session: Session, namespace: str, agent_id: str, recorded: Effect, default_ttl_s: float
) -> float:
    """Return for how many more seconds the attempt that left a record counts as running.

    That is one TTL from the record's commit, by the cluster's clock. A crash leaves the record of
    the start, whose time has run out by the time that its lease has expired.
    """
    request = requests.build(
        wire.VersionsRequest,
        namespace=namespace,
        agent_id=agent_id,
        key=recorded.record_key,
        newest_first=True,
        limit=1,
        **requests.span(None, recorded.commit_ts, None),
    )
    async with aclosing(history.versions(session, request)) as batches:
        versions = [version async for batch in batches for version in batch]
    if not versions:
        return default_ttl_s
    ttl_s = float(versions[0].metadata.extra.get(TTL_METADATA, default_ttl_s))
    clock = await reads.read_one(session, requests.resolve(namespace, None, None))
    age_s = max(clock.now_us / 1e6 - versions[0].committed_at.timestamp(), 0)
    return float(max(ttl_s - age_s, 0))
