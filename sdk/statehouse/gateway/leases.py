"""The leases of HTTP callers. The gateway keeps none: each request names those that it needs.

A restore reuses commit numbers, so a token identifies an acquisition only together with its epoch.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Annotated, Final
from urllib.parse import parse_qsl

import msgspec

from statehouse import AsyncStatehouse, InvalidRequestError, LeaseLostError
from statehouse._client.calls import cluster
from statehouse._client.calls.transactions import lease_blocks
from statehouse._client.wire.requests import checked_name
from statehouse._toolkit.views import config_of, session_of
from statehouse.gateway.call import Body, Count, Name
from statehouse.models.leases import HeldLease

HEADER: Final = "Statehouse-Lease"
HEADER_FORM: Final = "agent_id=AGENT&name=NAME&token=TOKEN&epoch=EPOCH"

Token = Annotated[int, msgspec.Meta(ge=1, le=2**53 - 1)]


class _RequiredLease(Body):
    agent_id: Name
    name: Name
    token: Token
    epoch: Count


def held_lease(namespace: str, agent_id: str, name: str, token: int) -> HeldLease:
    """Return the lease that a caller has acquired at the commit `token`."""
    names = checked_name(agent_id, "agent_id"), checked_name(name, "name")
    lease = HeldLease(namespace, *names, "", 0)
    lease.commit_ts = token
    return lease


async def current_epoch(client: AsyncStatehouse) -> int:
    """Return the cluster's epoch. Only a client's first call asks for it."""
    return await session_of(client).run(cluster.epoch)


async def require_epoch(client: AsyncStatehouse, epoch: int) -> None:
    """Raise LeaseLostError for a lease from before a restore, whose token may be another's now."""
    if epoch == await current_epoch(client):
        return
    await client.head()  # Raises if it is this client that is from before the restore.
    raise LeaseLostError(
        f"the lease has the epoch {epoch}, so it is from another cluster, or from before a restore;"
        " nothing was written: acquire it again, and read what changed"
    )


@asynccontextmanager
async def fenced(
    client: AsyncStatehouse, headers: Iterable[tuple[bytes, bytes]]
) -> AsyncIterator[None]:
    """Within the block, each commit requires the leases that a request's headers name."""
    values = [value for name, value in headers if name == HEADER.lower().encode()]
    leases = []
    for each in [_parse(entry) for value in values for entry in value.split(b",")]:
        await require_epoch(client, each.epoch)
        leases.append(held_lease(client.namespace, each.agent_id, each.name, each.token))
    with lease_blocks.requiring(config_of(client), leases):
        yield


def _parse(entry: bytes) -> _RequiredLease:
    try:
        fields = parse_qsl(entry.decode().strip(), strict_parsing=True, errors="strict")
        return msgspec.convert(dict(fields), _RequiredLease, strict=False)
    except ValueError as error:
        raise InvalidRequestError(
            f"the header {HEADER} must be {HEADER_FORM}, with URL-encoded names ({error!s:.200});"
            " nothing was written"
        ) from None
