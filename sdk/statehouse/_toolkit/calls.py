"""The calls and types of the client that only the tools use. `client.tooling` has public ones."""

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.v2.history_pb2 import BlameRequest

from statehouse._client.aio.client import AsyncStatehouse
from statehouse._client.aio.transaction import AsyncTransaction
from statehouse._client.algorithms.merge.three_way import Choices, Outcome
from statehouse._client.blocking.client import Statehouse
from statehouse._client.calls import (
    cluster,
    erasure,
    erasure_progress,
    history,
    labels,
    merging,
    ownership,
    reads,
    replay,
    selection,
    skims,
    undo,
)
from statehouse._client.calls.rerun_diffs import ATTRIBUTES_KEY as ATTRIBUTES_KEY
from statehouse._client.calls.search import search
from statehouse._client.calls.selection import Filter as Filter
from statehouse._client.calls.selection import Name, Row
from statehouse._client.calls.skims import Skim as Skim
from statehouse._client.calls.skims import Skimmed as Skimmed
from statehouse._client.calls.transactions import sending
from statehouse._client.calls.transactions.outside_reads import Agent as Agent
from statehouse._client.calls.transactions.outside_reads import Block as Block
from statehouse._client.calls.transactions.outside_reads import OutsideReads as OutsideReads
from statehouse._client.calls.transactions.outside_reads import Seen as Seen
from statehouse._client.calls.transactions.outside_reads import Span as Span
from statehouse._client.calls.transactions.outside_reads import names_in as names_in
from statehouse._client.calls.transactions.own_writes import OwnWrite as OwnWrite
from statehouse._client.calls.transactions.own_writes import SearchOverlay as SearchOverlay
from statehouse._client.calls.transactions.own_writes import incremented as incremented
from statehouse._client.calls.transactions.own_writes import record_of as record_of
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session import diversion
from statehouse._client.session.drivers import AsyncCleanup
from statehouse._client.wire import decode, requests
from statehouse._client.wire.commits import key_address as key_address
from statehouse._client.wire.requests import RollbackGuard as RollbackGuard
from statehouse._shared.replicated import markers
from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.views import scope_of, session_of
from statehouse._values.codec import Encoded
from statehouse.errors import ConflictError, RerunError
from statehouse.models.diff import RollbackPlan
from statehouse.models.events import ErasureChange, ReplayEvent
from statehouse.models.history import FieldBlame, Head
from statehouse.models.merge import Merge, Resolver
from statehouse.models.retention import ErasureStatus
from statehouse.models.search import SearchHit
from statehouse.models.state import Get, Scan

ALL_VALUES: Final = 0
"""Makes a query of `read_changed` omit no value."""
NO_VALUES: Final = 2**64 - 1
"""Makes it omit them all."""


class Location(NamedTuple):
    """Where a client stores its data."""

    cluster_id: str
    namespace: str


def location_of(client: AsyncStatehouse) -> Location:
    """Return a client's location. The cluster is known once it has made a call."""
    return Location(session_of(client).cluster_id, client.namespace)


def replay_generation(
    client: AsyncStatehouse, agent_id: str, removed_at: int, end_ts: int | None, **options: Any
) -> AsyncGenerator[ReplayEvent, None]:
    """Like `client.replay`, for the agent that a commit removed. 0 means the one at `end_ts`."""
    scope = scope_of(client)
    fields = scope.read_fields(state.ReplayRequest.DESCRIPTOR.fields_by_name, {}) | options
    span = scope.span(None, end_ts)
    request = requests.replay(scope.namespace, agent_id, *span, removed_at=removed_at, **fields)
    events: AsyncGenerator[ReplayEvent, None] = session_of(client).iterate(replay.events, request)
    return events


async def blame_fields(
    client: AsyncStatehouse, agent_id: str, key: str, at: int, *, versions_max: int, bytes_max: int
) -> dict[str, FieldBlame]:
    """Like `client.blame` for one key. A bound or a large version also makes a field uncertain."""
    fields = {"key": key, "fields": True, "versions_max": versions_max, "bytes_max": bytes_max}
    request = scope_of(client).request(BlameRequest, {}, agent_id=agent_id, at=at, **fields)
    return await session_of(client).run(history.blame_fields, request)


async def require_one_cluster(client: AsyncStatehouse) -> None:
    """Raise MixedClustersError if the client's addresses belong to two writable clusters.

    A commit checks this itself. Reads do not, so call it before you rely on having found nothing.
    """
    await session_of(client).run(cluster.status_of_only_cluster)


async def wait_for_earlier_erasures(
    client: AsyncStatehouse, wait_s: float, on_progress: Callable[[ErasureStatus], None]
) -> tuple[str, ...]:
    """Wait until every disk is clear of all erasures so far, and return who is not."""
    wait = erasure_progress.wait_for_earlier_erasures
    return await session_of(client).run(wait, client.namespace, wait_s, on_progress)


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


async def read_changed(
    client: AsyncStatehouse, queries: Iterable[tuple[Get | Scan, int]]
) -> list[Any]:
    """Like `client.read`, but each query has a commit_ts up to which values may be omitted.

    An omitted result is no `StateResult`, and has only `key`, `commit_ts` and `committed_at_us`.
    """
    request = scope_of(client).read_changed(queries)
    return (await session_of(client).run(reads.read_many, request))[0]


async def read_skimmed(
    client: AsyncStatehouse, queries: Sequence[tuple[Get | Skim, int]]
) -> list[Any]:
    """Like `read_changed`, but in order instead of from one snapshot. See `skims.read`."""
    request = skims.build(scope_of(client), queries)
    results: list[Any] = await session_of(client).run(skims.read, request)
    return results


async def read_encoded(
    client: AsyncStatehouse,
    queries: Iterable[Get | Scan],
    make_result: Callable[[str, Encoded, int, int], Any],
) -> list[Any]:
    """Like `client.read`, but leave the values encoded, which is cheaper for thousands of rows.

    See `decode.encoded_result_of` for the results.
    """
    result_of = partial(decode.encoded_result_of, make_result)
    request = scope_of(client).read_changed((query, ALL_VALUES) for query in queries)
    return (await session_of(client).run(reads.read_many, request, result_of))[0]


class Keys(NamedTuple):
    """The keys with a prefix, in one agent or in all readable agents whose ids begin alike.

    `only_items` leaves out the keys that are no items of a LangGraph store.
    """

    agent_id: str
    prefix: str
    is_agent_prefix: bool = False
    only_items: bool = False


async def newest_rows(
    client: AsyncStatehouse, keys: Keys, filter: Filter, offset: int, limit: int
) -> list[Row]:
    """Return a page of the records that a filter selects, the most recently updated first."""
    request = _selection(client, keys, only_items=keys.only_items, newest=True)
    page = requests.checked_number(offset, "offset"), requests.checked_number(limit, "limit")
    return await session_of(client).run(selection.rows, request, filter, *page)


async def list_paths(
    client: AsyncStatehouse, keys: Keys, delimiter: str, after: Name | None, limit: int
) -> tuple[list[Name], bool]:
    """Like `list_keys` with a delimiter, but with each path's agent, and whether more follow."""
    limit = requests.checked_number(limit, "limit")
    position = after and {"agent_id": after[0], "key": after[1]}
    request = _selection(client, keys, delimiter=delimiter, after=position, limit=limit)
    return await session_of(client).run(selection.paths, request)


async def count_keys(client: AsyncStatehouse, agent_id: str, prefix: str, at: int) -> int:
    """Return how many of an agent's keys with a prefix had a value at a commit."""
    scan = scope_of(client).request(state.ScanRequest, prefix=prefix, at=at)
    request = selection.selecting(scan, agent_id, count=True)
    response: state.ScanResponse = await session_of(client).run(selection.select, request)
    return response.selected.count


def _selection(client: AsyncStatehouse, keys: Keys, **fields: Any) -> state.ScanRequest:
    scan = scope_of(client).request(state.ScanRequest, prefix=keys.prefix, at=None)
    return selection.selecting(scan, keys.agent_id, is_agent_prefix=keys.is_agent_prefix, **fields)


async def search_agents(
    client: AsyncStatehouse, agent_prefix: str, query: str, **options: Any
) -> list[tuple[str, SearchHit]] | None:
    """Like `client.search`, in all agents with a prefix. Each hit comes with its agent.

    Return None if the node cannot rank them, so that each must be searched by itself.
    """
    scope = scope_of(client)
    request = search.Search(
        scope.namespace, agent_prefix, query, verified=scope.verified, **options
    )
    return await session_of(client).run(search.search_agents, request, scope.at(None))


async def examine_erasure(client: AsyncStatehouse, agent_id: str, key: str) -> erasure.Examination:
    """Preview the erasure of a key, or of the whole agent if `key` is empty."""
    change = ErasureChange(requests.checked_name(key, "key", empty=True), "", 0)
    requests.checked_name(agent_id, "agent_id")
    request = erasure.ErasureRequest(
        client.namespace, agent_id, change, reason="", metadata=None, forks=False, remove=False
    )
    await session_of(client).run(ownership.check_erasure, client.namespace, agent_id, change)
    return await session_of(client).run(erasure.examine, request)


async def erase_examined(
    client: AsyncStatehouse,
    agent_id: str,
    change: ErasureChange,
    *,
    examined_at: int,
    remove: bool,
    metadata: dict[str, Any],
    wait_s: float = 0,
) -> ErasureStatus:
    """Like `client.erase` without `forks`, if what it covers is as it was examined.

    Raises:
        ConflictError: A commit after `examined_at` wrote a covered key, or forked an agent that is
            covered as a whole. With `remove`, the same holds for the forks that remain. A prefix
            also conflicts with any other erasure in its agent.
    """
    request = erasure.ErasureRequest(
        client.namespace,
        agent_id,
        change,
        reason=metadata.get("reason", ""),
        metadata=requests.metadata(**metadata),
        forks=False,
        remove=remove,
        claims=scope_of(client).write_claims(),
        examined_at=examined_at,
    )
    await session_of(client).run(ownership.check_erasure, client.namespace, agent_id, change)
    return await session_of(client).run(erasure.erase, request, wait_s, None)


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


async def live_forks(
    client: AsyncStatehouse, agent_id: str, change: ErasureChange
) -> tuple[list[str], bool]:
    """Return the descendants of an agent, parents first, and whether some may be missing.

    Unlike a dry run of `erase`, this has every fork that the caller may read and that is not
    removed, whatever it stores.
    """
    request = erasure.ErasureRequest(
        client.namespace,
        agent_id,
        change,
        reason="",
        metadata=requests.metadata(),
        forks=True,
        remove=False,
        claims=scope_of(client).write_claims(),
    )
    return await session_of(client).run(erasure.live_forks, request)


async def detach(client: AsyncStatehouse, work: AsyncCleanup) -> None:
    """Run an interrupted call's clean-up in the background, and wait for it for about a second.

    `close` waits for it too, and so does the release of the client's claims.
    """
    await session_of(client).detach(work, scope_of(client).claims)


async def learn_outcome(client: AsyncStatehouse, tx: AsyncTransaction) -> int:
    """Return the commit_ts after an interrupted `commit`, or 0 unless it is known to have one."""
    return await session_of(client).run(sending.learn_outcome, tx)


async def check_first_attempt(tx: AsyncTransaction, agent_id: str) -> None:
    """Raise AlreadyCommittedError if the agent's history has a commit with `tx`'s retry key."""
    await tx._session.run(sending.check_first_attempt, tx, agent_id)


def write_encoded(tx: AsyncTransaction, agent_id: str, key: str, value: Encoded) -> None:
    """Like `tx.write`, for a value that the caller has encoded in order to keep it."""
    tx._put_encoded(agent_id, key, value)  # `Encoded` is not public


def trusted_head(client: Statehouse | AsyncStatehouse) -> Head | None:
    """Return the head that a client verifies its reads against, if it has one."""
    verified = scope_of(client).verified
    return verified if isinstance(verified, Head) else None


def rerun_points(agent_id: str, name: str) -> list[int] | None:
    """Return the points in an entry of the commit that is being rerun, if it wrote the agent.

    Return None outside a rerun.
    """
    if (past := diversion.current.get()) is None:
        return None
    is_written = any(operation.agent_id == agent_id for operation in past.event.operations)
    return markers.points_in(past.event.metadata.extra, name) if is_written else []


def refuse_rerun(problem: str) -> Exception:
    """Fail the current run of a rerun, even if its function catches the returned error."""
    past = diversion.current.get()
    return RerunError(problem) if past is None else past.refuse(problem)
