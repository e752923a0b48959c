"""Writes that commit only what their caller has previewed."""

from collections.abc import Callable
from functools import partial
from typing import Any

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.algorithms.merge.three_way import Choices, Outcome
from statehouse._client.calls import (
    labels,
    merging,
    undo,
)
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.wire import requests
from statehouse._client.wire.requests import RollbackGuard as RollbackGuard
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.views import scope_of, session_of
from statehouse.errors import ConflictError
from statehouse.models.diff import RollbackPlan
from statehouse.models.merge import Merge, Resolver


async def merge_approved(
    client: AsyncStatehouse,
    source: str,
    target: str,
    *,
    source_at: int,
    resolve: Resolver,
    approve: Callable[[Outcome], None],
    metadata: dict[str, Any],
) -> Merge:
    """Like `client.merge`, but it commits only what `approve` was given without raising."""
    request = merging.MergeRequest(
        client.namespace,
        source,
        target,
        Choices(None, resolve),
        requests.metadata(**metadata),
        source_at=source_at,
        claims=scope_of(client).write_claims(),
        approve=approve,
    )
    return await session_of(client).run(merging.merge_agents, request)


@for_both_clients
async def check_rollback(client: AsyncStatehouse, /, plan: RollbackPlan) -> None:
    """Raise what `tooling.apply_rollback` would raise before it commits. Nothing is written."""
    roll_back = partial(undo.roll_back, spares_other_keys=True, dry_run=True)

    def begin(_: object) -> BaseTransaction:
        return BaseTransaction(client.namespace, None, None, ())

    await session_of(client).run(roll_back, begin, client.namespace, plan, {})


async def set_label_if_version(
    client: AsyncStatehouse,
    agent_id: str,
    name: str,
    at: int | None,
    *,
    version: int,
    metadata: dict[str, Any],
) -> int:
    """Like `client.labels.set`, but it moves a label only if that has this version.

    Raises:
        ConflictError: The label exists, with another version. Nothing was written.
    """

    async def set_label(if_version: int) -> int:
        arguments = scope_of(client).transaction(metadata), agent_id, name, at, if_version
        return await session_of(client).run(labels.set_label, *arguments)

    try:
        return await set_label(version)
    except ConflictError as error:
        label = error.conflicts[0]
        if label.actual_exists:
            raise
    # A deleted label has a version too, which no listing shows.
    return await set_label(label.actual_version)
