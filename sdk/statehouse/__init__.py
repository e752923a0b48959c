"""The Python client for Statehouse.

Start with `Statehouse`, or `AsyncStatehouse` for asyncio. Names are imported on first use, which
keeps the command line and the pytest plugin fast to start.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from statehouse._shared.version import __version__ as __version__

if TYPE_CHECKING:
    from statehouse._async.activity import AsyncActivityLog
    from statehouse._async.auth import AsyncAuth
    from statehouse._async.client import AsyncClaim, AsyncStatehouse
    from statehouse._async.cluster import AsyncCluster
    from statehouse._async.cursors import AsyncCursors
    from statehouse._async.effects import AsyncEffects
    from statehouse._async.integrity import AsyncIntegrity
    from statehouse._async.labels import AsyncLabels
    from statehouse._async.leases import AsyncLease, AsyncLeases
    from statehouse._async.ownership import AsyncOwnerships
    from statehouse._async.retention import AsyncRetention
    from statehouse._async.subscription import AsyncSubscription
    from statehouse._async.transaction import AsyncTransaction
    from statehouse._search.embedder import Embedder
    from statehouse._sync.activity import ActivityLog
    from statehouse._sync.auth import Auth
    from statehouse._sync.client import Claim, Statehouse
    from statehouse._sync.cluster import Cluster
    from statehouse._sync.cursors import Cursors
    from statehouse._sync.effects import Effects
    from statehouse._sync.integrity import Integrity
    from statehouse._sync.labels import Labels
    from statehouse._sync.leases import Lease, Leases
    from statehouse._sync.ownership import Ownerships
    from statehouse._sync.retention import Retention
    from statehouse._sync.subscription import Subscription
    from statehouse._sync.transaction import Transaction
    from statehouse._values.codec import Preview
    from statehouse._values.converter import convert, register_type
    from statehouse._values.embedding import Attached, Embedded, Embedding
    from statehouse._verify import check_events
    from statehouse.errors import (
        AgentExistsError,
        AgentNotFoundError,
        AlreadyCommittedError,
        Conflict,
        ConflictError,
        ConnectionError,
        CursorMovedError,
        DataDirectoryError,
        DeadlineExceededError,
        EffectError,
        EffectFailedError,
        EffectResultError,
        EffectUnknownError,
        EmbeddingError,
        ForkedProcessError,
        HistoryReplacedError,
        HistoryRewrittenError,
        IdempotencyKeyError,
        InvalidRequestError,
        InvalidValueError,
        LabelNotFoundError,
        LeaseHeldError,
        LeaseLostError,
        LostValueError,
        ManagedKeyError,
        MembershipError,
        MergeConflict,
        MergeConflictError,
        MixedClustersError,
        NoLeaderError,
        NotAnIntegerError,
        NotAuthenticatedError,
        NotFoundError,
        OutcomeUnknownError,
        OverloadedError,
        PermissionDeniedError,
        PointOutOfRangeError,
        ProtocolError,
        ServerError,
        StaleOwnerError,
        StatehouseError,
        StorageFullError,
        ThreadDeletedError,
        TooLargeError,
        TransactionAbortedError,
        TransactionError,
        TransactionExpiredError,
        TransactionFinishedError,
        TrimmedError,
        TypeMismatchError,
        UnavailableError,
        UnrelatedAgentsError,
        UpgradeNeededError,
    )
    from statehouse.models.activity import (
        Activity,
        RecentAgent,
        RecentAgents,
        RecentRun,
        RecentRuns,
    )
    from statehouse.models.attributes import FoundAgent
    from statehouse.models.auth import Access, AccessCheck, AccessToken, Grant, Quota, Role, User
    from statehouse.models.cluster import AddProgress, Leader, Member, NodeStatus
    from statehouse.models.diff import ABSENT, Diff, FieldChange, KeyChange, json_diff
    from statehouse.models.effects import Effect, EffectContext
    from statehouse.models.events import (
        Metadata,
        Operation,
        Progress,
        Proof,
        Read,
        ReadRange,
        ReplayEvent,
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
    from statehouse.models.text_matches import TextMatch, TextMatches, Unsearchable


__all__ = [
    "ABSENT",
    "Access",
    "AccessCheck",
    "AccessToken",
    "Activity",
    "ActivityLog",
    "AddProgress",
    "AgentExistsError",
    "AgentNotFoundError",
    "AlreadyCommittedError",
    "AsyncActivityLog",
    "AsyncAuth",
    "AsyncClaim",
    "AsyncCluster",
    "AsyncCursors",
    "AsyncEffects",
    "AsyncIntegrity",
    "AsyncLabels",
    "AsyncLease",
    "AsyncLeases",
    "AsyncOwnerships",
    "AsyncRetention",
    "AsyncStatehouse",
    "AsyncSubscription",
    "AsyncTransaction",
    "Attached",
    "Auth",
    "Backfill",
    "Claim",
    "Cluster",
    "Conflict",
    "ConflictError",
    "ConnectionError",
    "Cursor",
    "CursorMovedError",
    "Cursors",
    "DataDirectoryError",
    "DeadlineExceededError",
    "Diff",
    "Effect",
    "EffectContext",
    "EffectError",
    "EffectFailedError",
    "EffectResultError",
    "EffectUnknownError",
    "Effects",
    "Embedded",
    "Embedder",
    "Embedding",
    "EmbeddingError",
    "ErasureStatus",
    "ExplainedCommit",
    "Explanation",
    "FieldBlame",
    "FieldChange",
    "ForkPoint",
    "ForkedProcessError",
    "FoundAgent",
    "Get",
    "Grant",
    "Head",
    "HistoryReplacedError",
    "HistoryRewrittenError",
    "IdempotencyKeyError",
    "Impact",
    "Integrity",
    "InvalidRequestError",
    "InvalidValueError",
    "KeyBlame",
    "KeyChange",
    "KeyVersion",
    "Label",
    "LabelNotFoundError",
    "Labels",
    "Leader",
    "Lease",
    "LeaseHeldError",
    "LeaseHolder",
    "LeaseLostError",
    "LeaseToken",
    "Leases",
    "Lineage",
    "LostValueError",
    "ManagedKeyError",
    "Member",
    "MembershipError",
    "Merge",
    "MergeConflict",
    "MergeConflictError",
    "MergedKey",
    "Metadata",
    "MixedClustersError",
    "NoLeaderError",
    "NodeStatus",
    "NotAnIntegerError",
    "NotAuthenticatedError",
    "NotFoundError",
    "Operation",
    "OutcomeUnknownError",
    "OverloadedError",
    "Ownership",
    "Ownerships",
    "PermissionDeniedError",
    "PointOutOfRangeError",
    "Preview",
    "Progress",
    "Proof",
    "ProtocolError",
    "Quota",
    "Read",
    "ReadOptions",
    "ReadRange",
    "RecentAgent",
    "RecentAgents",
    "RecentRun",
    "RecentRuns",
    "RemainingCopy",
    "ReplayEvent",
    "Retention",
    "RetentionPreview",
    "RetentionRule",
    "Role",
    "Scan",
    "SearchHit",
    "ServerError",
    "Snapshot",
    "StaleOwnerError",
    "StateResult",
    "Statehouse",
    "StatehouseError",
    "StorageFullError",
    "Subscription",
    "TextMatch",
    "TextMatches",
    "ThreadDeletedError",
    "TooLargeError",
    "Transaction",
    "TransactionAbortedError",
    "TransactionError",
    "TransactionExpiredError",
    "TransactionFinishedError",
    "TrimmedError",
    "TypeMismatchError",
    "UnavailableError",
    "UnrelatedAgentsError",
    "Unsearchable",
    "UpgradeNeededError",
    "User",
    "Verification",
    "VerificationResult",
    "check_events",
    "convert",
    "json_diff",
    "register_type",
    "replay_state",
    "state_hash",
]

if not TYPE_CHECKING:
    # Cheapest first: a lookup imports every module up to the one that has the name.
    _MODULES = (
        "errors",
        "_values.converter",
        "_values.embedding",
        "_values.codec",
        "models.state",
        "models.leases",
        "models.activity",
        "models.attributes",
        "models.history",
        "models.auth",
        "models.cluster",
        "models.explanation",
        "models.impact",
        "models.diff",
        "models.effects",
        "models.merge",
        "models.retention",
        "models.ownership",
        "models.events",
        "models.search",
        "models.text_matches",
        "_search.embedder",
        "_verify",
        "_sync.auth",
        "_sync.client",
        "_sync.cluster",
        "_sync.leases",
        "_sync.labels",
        "_sync.ownership",
        "_sync.cursors",
        "_sync.effects",
        "_sync.retention",
        "_sync.activity",
        "_sync.integrity",
        "_sync.subscription",
        "_sync.transaction",
        "_async.auth",
        "_async.client",
        "_async.cluster",
        "_async.leases",
        "_async.labels",
        "_async.ownership",
        "_async.cursors",
        "_async.effects",
        "_async.retention",
        "_async.activity",
        "_async.integrity",
        "_async.subscription",
        "_async.transaction",
    )

    def __getattr__(name: str) -> object:
        if name in __all__:
            for module in _MODULES:
                names = vars(import_module(f"statehouse.{module}"))
                if name in names:
                    return globals().setdefault(name, names[name])
        raise AttributeError(f"module 'statehouse' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
