"""The types of `client.labels`, `client.cluster` and the other groups of methods."""

from statehouse._async.activity import AsyncActivityLog
from statehouse._async.auth import AsyncAuth
from statehouse._async.cluster import AsyncCluster
from statehouse._async.cursors import AsyncCursors
from statehouse._async.effects import AsyncEffects
from statehouse._async.integrity import AsyncIntegrity
from statehouse._async.labels import AsyncLabels
from statehouse._async.leases import AsyncLeases
from statehouse._async.ownership import AsyncOwnerships
from statehouse._async.retention import AsyncRetention
from statehouse._async.tooling import AsyncTooling
from statehouse._sync.activity import ActivityLog
from statehouse._sync.auth import Auth
from statehouse._sync.cluster import Cluster
from statehouse._sync.cursors import Cursors
from statehouse._sync.effects import Effects
from statehouse._sync.integrity import Integrity
from statehouse._sync.labels import Labels
from statehouse._sync.leases import Leases
from statehouse._sync.ownership import Ownerships
from statehouse._sync.retention import Retention
from statehouse._sync.tooling import Tooling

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
