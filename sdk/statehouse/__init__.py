"""Exports the Python client of Statehouse; a name is loaded when it is first used."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from statehouse._async.as_of import AsyncAsOf
    from statehouse._async.client import AsyncStatehouse
    from statehouse._async.leases import AsyncClaim, AsyncLease
    from statehouse._async.queue import AsyncQueue, AsyncTask
    from statehouse._async.subscription import AsyncSubscription
    from statehouse._async.transaction import AsyncTransaction
    from statehouse._sync.as_of import AsOf
    from statehouse._sync.client import Statehouse
    from statehouse._sync.leases import Claim, Lease
    from statehouse._sync.queue import Queue, Task
    from statehouse._sync.subscription import Subscription
    from statehouse._sync.transaction import Transaction
    from statehouse.errors import *
    from statehouse.models.cluster import *
    from statehouse.models.diff import *
    from statehouse.models.effects import *
    from statehouse.models.events import *
    from statehouse.models.explanation import *
    from statehouse.models.history import *
    from statehouse.models.leases import *
    from statehouse.models.merge import *
    from statehouse.models.proofs import *
    from statehouse.models.state import *

__version__ = "0.2.0"

__all__ = [
    "ABSENT",
    "Access",
    "AccessCheck",
    "AccessToken",
    "Activity",
    "AddProgress",
    "AgentExistsError",
    "AgentNotFoundError",
    "AsOf",
    "AsyncAsOf",
    "AsyncClaim",
    "AsyncLease",
    "AsyncQueue",
    "AsyncStatehouse",
    "AsyncSubscription",
    "AsyncTask",
    "AsyncTransaction",
    "Claim",
    "Conflict",
    "ConflictError",
    "ConnectionError",
    "Cursor",
    "CursorMovedError",
    "DeadlineExceededError",
    "Diff",
    "Effect",
    "EffectContext",
    "EffectError",
    "EffectFailedError",
    "EffectUnknownError",
    "ErasureStatus",
    "ExplainedCommit",
    "Explanation",
    "FieldBlame",
    "FieldChange",
    "ForkPoint",
    "ForkedProcessError",
    "Get",
    "Grant",
    "Head",
    "HistoryReplacedError",
    "HistoryRewrittenError",
    "InvalidRequestError",
    "InvalidValueError",
    "KeyBlame",
    "KeyChange",
    "KeyVersion",
    "Label",
    "LabelNotFoundError",
    "Leader",
    "Lease",
    "LeaseHeldError",
    "LeaseHolder",
    "LeaseLostError",
    "LeaseToken",
    "Lineage",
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
    "PermissionDeniedError",
    "PointOutOfRangeError",
    "Preview",
    "Progress",
    "Proof",
    "ProtocolError",
    "Queue",
    "Quota",
    "Read",
    "ReadRange",
    "RecentAgent",
    "RecentAgents",
    "RecentRun",
    "RecentRuns",
    "RemainingCopy",
    "ReplayEvent",
    "RetentionPreview",
    "RetentionRule",
    "Role",
    "Scan",
    "ServerError",
    "Snapshot",
    "StaleOwnerError",
    "StateResult",
    "Statehouse",
    "StatehouseError",
    "StorageFullError",
    "Subscription",
    "Task",
    "TooLargeError",
    "Transaction",
    "TransactionAbortedError",
    "TransactionError",
    "TransactionExpiredError",
    "TransactionFinishedError",
    "TrimmedError",
    "UnavailableError",
    "UnrelatedAgentsError",
    "UpgradeNeededError",
    "User",
    "Verification",
    "VerificationResult",
    "check_events",
    "json_diff",
    "replay_state",
    "state_hash",
]

if not TYPE_CHECKING:
    # Those that others need come first, so that looking through them loads next to nothing more.
    _MODULES = (
        "errors",
        "models.state",
        "models.events",
        "models.diff",
        "models.history",
        "models.merge",
        "models.explanation",
        "models.proofs",
        "models.cluster",
        "models.leases",
        "models.effects",
        "_sync.client",
        "_sync.leases",
        "_sync.queue",
        "_sync.subscription",
        "_async.client",
        "_async.leases",
        "_async.queue",
        "_async.subscription",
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
