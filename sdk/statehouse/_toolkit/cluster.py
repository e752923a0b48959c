"""Which cluster a client uses, and what that cluster says of itself."""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls import (
    cluster,
    reads,
)
from statehouse._client.wire import requests
from statehouse._toolkit.views import scope_of, session_of
from statehouse.models.history import Head


class Location(NamedTuple):
    """Where a client stores its data."""

    cluster_id: str
    namespace: str


def location_of(client: AsyncStatehouse) -> Location:
    """Return a client's location. The cluster is known once it has made a call."""
    return Location(session_of(client).cluster_id, client.namespace)


async def require_one_cluster(client: AsyncStatehouse) -> None:
    """Raise MixedClustersError if the client's addresses belong to two writable clusters.

    A commit checks this itself. Reads do not, so call it before you rely on having found nothing.
    """
    await session_of(client).run(cluster.status_of_only_cluster)


class ClusterTime(NamedTuple):
    """The leader's time, or that of a majority of the members if they outvote it.

    Attributes:
        now: The current time.
        trusted: The time up to which an age may be counted in order to delete something. For an
            hour after the date has jumped ahead, it is the time before the jump.
    """

    now: datetime
    trusted: datetime


async def cluster_time(client: AsyncStatehouse) -> ClusterTime:
    """Ask the leader for the time."""
    request = requests.resolve(client.namespace, None, None)
    response = await session_of(client).run(reads.read_one, request)
    epoch = datetime.fromtimestamp(0, UTC)
    return ClusterTime(
        now=epoch + timedelta(microseconds=response.now_us),
        trusted=epoch + timedelta(microseconds=response.trusted_time_us),
    )


async def trimmed_history_deadline(client: AsyncStatehouse) -> int | None:
    """Return a node's `purge_deadline_days`, or None if retention has never trimmed anything."""
    request = requests.resolve(client.namespace, None, None)
    response = await session_of(client).run(reads.read_one, request)
    if not response.has_trimmed:
        return None
    return (await client.cluster.status()).purge_deadline_days


def trusted_head(client: Statehouse | AsyncStatehouse) -> Head | None:
    """Return the head that a client verifies its reads against, if it has one."""
    verified = scope_of(client).verified
    return verified if isinstance(verified, Head) else None
