"""The Python client for Statehouse.

Start with `Statehouse`, or `AsyncStatehouse` for asyncio. This module has the names that most
applications need. All errors are in `statehouse.errors`, the types of `client.labels` and the like
in `statehouse.groups`, and the other types in `statehouse.models`.

Names are imported on first use, which keeps the command line and the pytest plugin fast to start.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from statehouse._shared.version import __version__ as __version__

if TYPE_CHECKING:
    from statehouse._client.aio.client import AsyncClaim, AsyncStatehouse
    from statehouse._client.aio.leases import AsyncLease
    from statehouse._client.aio.subscription import AsyncSubscription
    from statehouse._client.aio.transaction import AsyncTransaction
    from statehouse._client.algorithms.search.embedder import Embedder
    from statehouse._client.algorithms.verify import check_events
    from statehouse._client.blocking.client import Claim, Statehouse
    from statehouse._client.blocking.leases import Lease
    from statehouse._client.blocking.subscription import Subscription
    from statehouse._client.blocking.transaction import Transaction
    from statehouse._values.converter import convert, register_type
    from statehouse.errors import (
        AlreadyCommittedError,
        ConflictError,
        ConnectionError,
        InvalidRequestError,
        LeaseHeldError,
        LeaseLostError,
        NotFoundError,
        OutcomeUnknownError,
        PermissionDeniedError,
        StaleOwnerError,
        StatehouseError,
        ThreadDeletedError,
        ThreadNotOwnedError,
        TooLargeError,
        TransactionAbortedError,
        TransactionError,
        UnavailableError,
    )
    from statehouse.models.events import Operation, ReplayEvent
    from statehouse.models.history import KeyVersion
    from statehouse.models.state import Get, Scan, Snapshot, StateResult


__all__ = [
    "AlreadyCommittedError",
    "AsyncClaim",
    "AsyncLease",
    "AsyncStatehouse",
    "AsyncSubscription",
    "AsyncTransaction",
    "Claim",
    "ConflictError",
    "ConnectionError",
    "Embedder",
    "Get",
    "InvalidRequestError",
    "KeyVersion",
    "Lease",
    "LeaseHeldError",
    "LeaseLostError",
    "NotFoundError",
    "Operation",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "ReplayEvent",
    "Scan",
    "Snapshot",
    "StaleOwnerError",
    "StateResult",
    "Statehouse",
    "StatehouseError",
    "Subscription",
    "ThreadDeletedError",
    "ThreadNotOwnedError",
    "TooLargeError",
    "Transaction",
    "TransactionAbortedError",
    "TransactionError",
    "UnavailableError",
    "check_events",
    "convert",
    "register_type",
]

if not TYPE_CHECKING:
    # Cheapest first: a lookup imports every module up to the one that has the name.
    _MODULES = (
        "errors",
        "_values.converter",
        "models.state",
        "models.history",
        "models.events",
        "_client.algorithms.search.embedder",
        "_client.algorithms.verify",
        "_client.blocking.client",
        "_client.blocking.leases",
        "_client.blocking.subscription",
        "_client.blocking.transaction",
        "_client.aio.client",
        "_client.aio.leases",
        "_client.aio.subscription",
        "_client.aio.transaction",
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
