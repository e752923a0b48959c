"""The types of `client.labels`, `client.cluster` and the other groups of methods."""

from statehouse._client.aio.activity import AsyncActivityLog
from statehouse._client.aio.auth import AsyncAuth
from statehouse._client.aio.cluster import AsyncCluster
from statehouse._client.aio.cursors import AsyncCursors
from statehouse._client.aio.effects import AsyncEffects
from statehouse._client.aio.integrity import AsyncIntegrity
from statehouse._client.aio.labels import AsyncLabels
from statehouse._client.aio.leases import AsyncLeases
from statehouse._client.aio.ownership import AsyncOwnerships
from statehouse._client.aio.retention import AsyncRetention
from statehouse._client.aio.tooling import AsyncTooling
from statehouse._client.blocking.activity import ActivityLog
from statehouse._client.blocking.auth import Auth
from statehouse._client.blocking.cluster import Cluster
from statehouse._client.blocking.cursors import Cursors
from statehouse._client.blocking.effects import Effects
from statehouse._client.blocking.integrity import Integrity
from statehouse._client.blocking.labels import Labels
from statehouse._client.blocking.leases import Leases
from statehouse._client.blocking.ownership import Ownerships
from statehouse._client.blocking.retention import Retention
from statehouse._client.blocking.tooling import Tooling

__all__ = [
    "ActivityLog",
    "AsyncActivityLog",
    "AsyncAuth",
    "AsyncCluster",
    "AsyncCursors",
    "AsyncEffects",
    "AsyncIntegrity",
    "AsyncLabels",
    "AsyncLeases",
    "AsyncOwnerships",
    "AsyncRetention",
    "AsyncTooling",
    "Auth",
    "Cluster",
    "Cursors",
    "Effects",
    "Integrity",
    "Labels",
    "Leases",
    "Ownerships",
    "Retention",
    "Tooling",
]
