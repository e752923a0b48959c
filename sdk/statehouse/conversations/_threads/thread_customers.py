"""Reads who a thread's customers are. Its labels do not say which tenants came with a clerk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.decoders import decoder_of
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import Pair, framework_in
from statehouse.conversations.customers import CustomerId, customers_in
from statehouse.conversations.users import TENANT_NAMES
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@for_both_clients
async def read_customers(
    client: AsyncStatehouse, agent_id: str, metadata: Mapping[str, Sequence[str]], at: int | None
) -> tuple[CustomerId, ...]:
    """Return the customers in the metadata that a thread has at a commit, or now."""
    return customers_in(metadata, await read_clerks_tenants(client, agent_id, metadata, at))


async def read_clerks_tenants(
    client: AsyncStatehouse, agent_id: str, metadata: Mapping[str, Sequence[str]], at: int | None
) -> frozenset[Pair]:
    """Return the tenants in that metadata that may be a clerk's. Without a tenant, read nothing."""
    if metadata.keys().isdisjoint(TENANT_NAMES):
        return frozenset()
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        if decoder := decoder_of(framework_in(await client.get_attributes(agent_id, at=at))):
            source = Source(client, agent_id, at or (await client.head()).commit_ts)
            return frozenset(await decoder.clerks_tenants(source))
    return frozenset()
