"""`agents/*`: listing, forking, merging and erasing agents."""

from hashlib import sha256
from typing import Annotated, Final, TypedDict, cast

import msgspec

from statehouse import AgentExistsError, AsyncStatehouse, ErasureStatus, ForkPoint, FoundAgent
from statehouse.gateway.call import Body, Call, Caller, Count, Name
from statehouse.gateway.fields import Limit, Point, Write, point
from statehouse.gateway.shapes import StoredValue
from statehouse.models.merge import StrategyName

_KEY_DIGEST: Final = "idempotency_key.sha256"
"""The entry of a fork's `extra` by which a repeated request recognizes it."""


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
    metadata, digest = request.commit_metadata(), None
    if caller.idempotency_key is not None:
        digest = sha256(caller.idempotency_key.encode()).hexdigest()
        metadata["extra"] = request.extra | {_KEY_DIGEST: digest}
    names = request.agent_id, request.new_agent_id
    try:
        return await caller.client.fork(*names, point(request.at), **metadata)
    except AgentExistsError:
        if digest and (earlier := await _fork_with_key(caller.client, *names, digest)):
            return earlier
        raise


async def _fork_with_key(
    client: AsyncStatehouse, parent_id: str, agent_id: str, digest: str
) -> ForkPoint | None:
    ancestry = (await client.lineage(agent_id)).ancestry
    if not ancestry or ancestry[0].parent_id != parent_id:
        return None
    created = ancestry[0].forked_at
    events = [event async for event in client.replay(agent_id, created, created)]
    is_same = any(event.metadata.extra.get(_KEY_DIGEST) == digest for event in events)
    return ancestry[0] if is_same else None


class MergeRequest(Write):
    """`strategy` resolves conflicts: one for all keys, or one for each key prefix."""

    source: Name
    target: Name
    strategy: StrategyName | dict[str, StrategyName] | None = None
    prefix: str = ""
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


class Merge(TypedDict):
    """What a merge wrote. `commit_ts` is null for a dry run, or if there was nothing to merge."""

    source: str
    target: str
    base_agent_id: str
    base_ts: int
    source_ts: int
    target_ts: int
    written: list[MergedKey]
    conflicts: list[MergeConflict]
    commit_ts: int | None


async def merge(caller: Caller, request: MergeRequest) -> Merge:
    """Merge the changes of `source` into `target`, in one commit.

    A repeat finds those changes already merged.
    """
    result = await caller.client.merge(
        request.source,
        request.target,
        strategy=request.strategy,
        prefix=request.prefix,
        source_at=point(request.source_at),
        dry_run=request.dry_run,
        **request.commit_metadata(),
    )
    return cast("Merge", result.to_dict())


class EraseRequest(Write):
    """Set exactly one of `key`, `prefix` and `everything`.

    `before` spares the values from that commit_ts on. `forks` erases in all descendants too, and
    `remove` removes the agent. `timeout` is how many seconds to wait for the nodes' disks.
    """

    agent_id: Name
    key: str = ""
    prefix: str = ""
    everything: bool = False
    before: Count = 0
    forks: bool = False
    remove: bool = False
    dry_run: bool = False
    timeout: Annotated[float, msgspec.Meta(ge=0, le=600)] = 20


async def erase(caller: Caller, request: EraseRequest) -> ErasureStatus:
    """Erase values permanently, from all history and all disks.

    A repeat also erases what was written in between, unless `before` is set.
    """

    def on_progress(_: ErasureStatus) -> None:
        caller.may_have_written = True

    # Each fork is erased in a commit of its own.
    caller.may_have_written = request.forks and not request.dry_run
    return await caller.client.erase(
        request.agent_id,
        key=request.key,
        prefix=request.prefix,
        everything=request.everything,
        before=request.before,
        forks=request.forks,
        remove=request.remove,
        dry_run=request.dry_run,
        timeout=request.timeout,
        on_progress=on_progress,
        **request.commit_metadata(),
    )


CALLS = [
    Call("agents/list", list_agents),
    Call("agents/find", find),
    Call("agents/fork", fork, writes=True),
    Call("agents/merge", merge, writes=True, idempotent=True),
    Call("agents/erase", erase, writes=True, idempotent=True),
]
