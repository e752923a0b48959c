"""`agents/*`: listing, forking, merging and erasing agents."""

from contextlib import suppress
from typing import Annotated, TypedDict, cast

import msgspec

from statehouse import AlreadyCommittedError, PermissionDeniedError, models
from statehouse.errors import TrimmedError
from statehouse.gateway.call import Body, Call, Caller, Count, Name
from statehouse.gateway.fields import Limit, Point, Write, point
from statehouse.gateway.shapes import StoredValue, like
from statehouse.models import ErasureStatus, ForkPoint, FoundAgent
from statehouse.models.events import ForkChange
from statehouse.models.merge import StrategyName


class ListAgentsRequest(Body):
    """`live` lists only agents that have a value. For the next page, pass `next` as `after`."""

    prefix: str = ""
    limit: Limit = 100
    reverse: bool = False
    after: str = ""
    live: bool = False


class ListAgentsResponse(msgspec.Struct):
    """`next` is null on the last page, which may be empty."""

    agents: list[str]
    next: str | None


async def list_agents(caller: Caller, request: ListAgentsRequest) -> ListAgentsResponse:
    """List the agents of the namespace, in bytewise order."""
    agents = await caller.client.list_agents(**msgspec.structs.asdict(request))
    return ListAgentsResponse(agents, agents[-1] if len(agents) == request.limit else None)


class FindAgentsRequest(Body):
    """An agent must have every value in `where`. For the next page, pass `next` as `cursor`."""

    where: dict[str, str | list[str]] = msgspec.field(default_factory=dict)
    prefix: str = ""
    limit: Limit = 100
    cursor: str | None = None


class FindAgentsResponse(msgspec.Struct):
    """`next` is null on the last page, which may be empty."""

    agents: list[FoundAgent]
    next: str | None


async def find(caller: Caller, request: FindAgentsRequest) -> FindAgentsResponse:
    """Find agents, such as threads, by their attributes, newest first."""
    agents = await caller.client.find_agents(**msgspec.structs.asdict(request))
    return FindAgentsResponse(agents, agents[-1].cursor if len(agents) == request.limit else None)


class ForkRequest(Write):
    agent_id: Name
    new_agent_id: Name
    at: Point = None


async def fork(caller: Caller, request: ForkRequest) -> ForkPoint:
    """Create an agent that starts with another's state and history, without copying them."""
    client, names = caller.client, (request.agent_id, request.new_agent_id)
    try:
        return await client.fork(*names, point(request.at), **request.commit_metadata())
    except AlreadyCommittedError as repeat:
        forked_at = repeat.commit_ts
        with suppress(PermissionDeniedError, TrimmedError):
            events = client.replay(request.new_agent_id, forked_at, forked_at)
            for event in [event async for event in events]:
                if isinstance(change := event.operations[0].system_change, ForkChange):
                    return ForkPoint(names[1], names[0], change.commit_ts, forked_at)
        raise


class MergeRequest(Write):
    """`strategy` resolves conflicts: one for all keys, or one for each key prefix.

    A prefix that ends within a name, as `user-1` does in `user-10`, needs `partial_names`.
    """

    source: Name
    target: Name
    strategy: StrategyName | dict[str, StrategyName] | None = None
    prefix: str = ""
    partial_names: bool = False
    source_at: Point = None
    dry_run: bool = False


class MergedKey(StoredValue):
    key: str
    resolution: str
    deleted: bool


class _ConflictSides(TypedDict, total=False):
    base: StoredValue
    source: StoredValue
    target: StoredValue


class MergeConflict(_ConflictSides):
    """A key that both agents changed. A side is missing if the key does not exist there."""

    key: str


@like(models.Merge)
class Merge:
    """What a merge wrote. `commit_ts` is null for a dry run, or if there was nothing to merge.

    In a dry run, `too_large` says why the merge would not fit in one commit. Otherwise it is empty.
    """

    written: list[MergedKey]
    conflicts: list[MergeConflict]


async def merge(caller: Caller, request: MergeRequest) -> Merge:
    """Merge the fork `source` into its parent `target`, in one commit.

    A repeat with the same `Idempotency-Key` gets `AlreadyCommitted`, with the first `commit_ts`,
    even if there was nothing to merge.
    """
    result = await caller.client.merge(
        request.source,
        request.target,
        strategy=request.strategy,
        prefix=request.prefix,
        partial_names=request.partial_names,
        source_at=point(request.source_at),
        dry_run=request.dry_run,
        **request.commit_metadata(),
    )
    return cast("Merge", result.to_dict())


class EraseRequest(Write):
    """Set exactly one of `key`, `prefix` and `everything`.

    A prefix that ends within a name, as `user-1` does in `user-10`, needs `partial_names`.
    `before` spares the values from that commit_ts on. `forks` erases in all descendants too, and
    `remove` removes the agent. `timeout` is how many seconds to wait for the nodes' disks.
    """

    agent_id: Name
    key: str = ""
    prefix: str = ""
    partial_names: bool = False
    everything: bool = False
    before: Count = 0
    forks: bool = False
    remove: bool = False
    dry_run: bool = False
    timeout: Annotated[float, msgspec.Meta(ge=0, le=600)] = 20


async def erase(caller: Caller, request: EraseRequest) -> ErasureStatus:
    """Erase values permanently, from all history and all disks.

    A repeat with the same `Idempotency-Key` erases nothing. It returns the first `commit_ts`, and
    the nodes' progress.
    """
    return await caller.client.erase(
        request.agent_id,
        key=request.key,
        prefix=request.prefix,
        partial_names=request.partial_names,
        everything=request.everything,
        before=request.before,
        forks=request.forks,
        remove=request.remove,
        dry_run=request.dry_run,
        timeout=request.timeout,
        on_progress=lambda _: None,  # Otherwise a long wait is logged.
        **request.commit_metadata(),
    )


CALLS = [
    Call("agents/list", list_agents),
    Call("agents/find", find),
    Call("agents/fork", fork, writes=True),
    Call("agents/merge", merge, writes=True),
    Call("agents/erase", erase, writes=True),
]
