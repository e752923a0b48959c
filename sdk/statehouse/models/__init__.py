"""The types that the clients accept and return. `statehouse` exports the common ones too."""

from importlib import import_module
from typing import TYPE_CHECKING

from statehouse._values.codec import Preview
from statehouse._values.embedding import Attached, Embedded, Embedding
from statehouse.models.activity import Activity, RecentAgent, RecentAgents, RecentRun, RecentRuns
from statehouse.models.attributes import FoundAgent
from statehouse.models.auth import (
    Access,
    AccessCheck,
    AccessToken,
    Grant,
    Quota,
    RevocationChange,
    Role,
    RoleChange,
    User,
    UserChange,
)
from statehouse.models.cluster import AddProgress, Leader, Member, NodeStatus
from statehouse.models.diff import ABSENT, Diff, FieldChange, KeyChange, json_diff
from statehouse.models.effects import Effect, EffectContext
from statehouse.models.events import (
    AttributesChange,
    CursorChange,
    ErasureChange,
    ForkChange,
    LabelChange,
    LeaseChange,
    Metadata,
    Operation,
    Progress,
    Proof,
    Read,
    ReadRange,
    RemovalChange,
    ReplayEvent,
    RuleChange,
    SystemChange,
    replay_state,
)
from statehouse.models.explanation import ExplainedCommit, Explanation
from statehouse.models.history import (
    Cursor,
    FieldBlame,
    ForkPoint,
    Head,
    KeyBlame,
    KeyVersion,
    Label,
    Lineage,
    ReadOptions,
    Verification,
    VerificationResult,
)
from statehouse.models.impact import Impact
from statehouse.models.leases import LeaseHolder, LeaseToken
from statehouse.models.merge import Merge, MergedKey
from statehouse.models.ownership import Ownership
from statehouse.models.retention import (
    ErasureStatus,
    RemainingCopy,
    RetentionPreview,
    RetentionRule,
)
from statehouse.models.search import Backfill, SearchHit
from statehouse.models.state import Get, Scan, Snapshot, StateResult, state_hash
from statehouse.models.text_matches import AgentMatches, TextMatch, TextMatches, Unsearchable

if TYPE_CHECKING:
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

__all__ = [
    "ABSENT",
    "Access",
    "AccessCheck",
    "AccessToken",
    "Activity",
    "ActivityLog",
    "AddProgress",
    "AgentMatches",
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
    "Attached",
    "AttributesChange",
    "Auth",
    "Backfill",
    "Cluster",
    "Cursor",
    "CursorChange",
    "Cursors",
    "Diff",
    "Effect",
    "EffectContext",
    "Effects",
    "Embedded",
    "Embedding",
    "ErasureChange",
    "ErasureStatus",
    "ExplainedCommit",
    "Explanation",
    "FieldBlame",
    "FieldChange",
    "ForkChange",
    "ForkPoint",
    "FoundAgent",
    "Get",
    "Grant",
    "Head",
    "Impact",
    "Integrity",
    "KeyBlame",
    "KeyChange",
    "KeyVersion",
    "Label",
    "LabelChange",
    "Labels",
    "Leader",
    "LeaseChange",
    "LeaseHolder",
    "LeaseToken",
    "Leases",
    "Lineage",
    "Member",
    "Merge",
    "MergedKey",
    "Metadata",
    "NodeStatus",
    "Operation",
    "Ownership",
    "Ownerships",
    "Preview",
    "Progress",
    "Proof",
    "Quota",
    "Read",
    "ReadOptions",
    "ReadRange",
    "RecentAgent",
    "RecentAgents",
    "RecentRun",
    "RecentRuns",
    "RemainingCopy",
    "RemovalChange",
    "ReplayEvent",
    "Retention",
    "RetentionPreview",
    "RetentionRule",
    "RevocationChange",
    "Role",
    "RoleChange",
    "RuleChange",
    "Scan",
    "SearchHit",
    "Snapshot",
    "StateResult",
    "SystemChange",
    "TextMatch",
    "TextMatches",
    "Unsearchable",
    "User",
    "UserChange",
    "Verification",
    "VerificationResult",
    "json_diff",
    "replay_state",
    "state_hash",
]

if not TYPE_CHECKING:
    # The types of `client.labels` and the other groups of calls, for an application's annotations.
    # They are imported on first use, because they themselves import this package.
    _GROUP_MODULES = {
        "ActivityLog": "activity",
        "Auth": "auth",
        "Cluster": "cluster",
        "Cursors": "cursors",
        "Effects": "effects",
        "Integrity": "integrity",
        "Labels": "labels",
        "Leases": "leases",
        "Ownerships": "ownership",
        "Retention": "retention",
    }

    def __getattr__(name: str) -> object:
        module = _GROUP_MODULES.get(name.removeprefix("Async"))
        if module is None:
            raise AttributeError(f"module 'statehouse.models' has no attribute {name!r}")
        package = "_async" if name.startswith("Async") else "_sync"
        return getattr(import_module(f"statehouse.{package}.{module}"), name)
