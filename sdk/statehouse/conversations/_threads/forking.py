"""Forks a conversation after one of its steps."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Unpack

from statehouse._toolkit.both_clients import for_both_clients, raising_abort_cause
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import FRAMEWORK
from statehouse.conversations._threads.detection import detect
from statehouse.conversations.model import ResumePoint, Step
from statehouse.errors import InvalidRequestError, StatehouseError
from statehouse.limits import TRANSACTION_OPERATIONS_MAX
from statehouse.models.events import MetadataFields
from statehouse.models.state import Model

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class ConversationFork(Model):
    """A new fork of a conversation.

    Attributes:
        agent_id: Its agent.
        commit_ts: A commit as of which it is complete.
        code: The code that continues it once; see `ResumePoint.code`.
    """

    agent_id: str
    commit_ts: int
    code: str


@for_both_clients
async def fork(
    client: AsyncStatehouse,
    agent_id: str,
    step: Step,
    name: str,
    **metadata: Unpack[MetadataFields],
) -> ConversationFork:
    """Fork a conversation so that its framework continues right after a step.

    LangGraph can commit a fast node's result before the checkpoint that started it. Such results
    are deleted from the fork, in a further commit. The original does not change. `find_threads`
    lists the fork as active when it was made.

    Args:
        client: The client. With an `AsyncStatehouse`, await the result.
        agent_id: The agent of the conversation.
        step: One of its steps, from `read`.
        name: The new thread, session or store.
        **metadata: Stored with the commits: `actor`, `reason` and so on.

    Raises:
        InvalidRequestError: The step has no `resume`, or the name is empty.
        AgentExistsError: The name is in use. The other errors of `Statehouse.fork` apply too.
    """
    if step.resume is None:
        raise InvalidRequestError("that step cannot be resumed; nothing was written")
    if not name:
        raise InvalidRequestError("the fork needs a name; nothing was written")
    fork_id = step.resume.agent_id(name)
    created = await client.fork(agent_id, fork_id, step.resume.commit_ts, **metadata)
    try:
        source = await _mark_active(Source(client, fork_id, created.forked_at), metadata)
        point, commit_ts = await _delete_leftovers(source, step, step.resume, metadata)
    except StatehouseError as error:
        raise StatehouseError(
            f"the fork {fork_id!r} was created, but may have results of later steps ({error})."
            " Delete it, and fork again"
        ) from error
    return ConversationFork(fork_id, commit_ts, point.code(name))


async def _mark_active(source: Source, metadata: MetadataFields) -> Source:
    """Give a fork its own time of last activity, in place of the one that it has inherited."""
    attributes = await source.client.get_attributes(source.agent_id, at=source.commit_ts)
    if FRAMEWORK not in attributes:
        return source
    with raising_abort_cause():
        async with source.client.begin_transaction(**metadata) as tx:
            tx.update_attributes(source.agent_id, set={FRAMEWORK: attributes[FRAMEWORK]})
    return replace(source, commit_ts=tx.commit_ts or source.commit_ts)


async def _delete_leftovers(
    source: Source, step: Step, point: ResumePoint, metadata: MetadataFields
) -> tuple[ResumePoint, int]:
    """Return the fork's own point, and the commit as of which it has no later results."""
    decoder, _ = await detect(source)
    leftovers = await decoder.leftovers(source, step) if decoder else None
    if leftovers is None:
        return point, source.commit_ts
    commit_ts = source.commit_ts
    for start in range(0, len(leftovers.keys), TRANSACTION_OPERATIONS_MAX):
        with raising_abort_cause():
            async with source.client.begin_transaction(**metadata) as tx:
                for key in leftovers.keys[start : start + TRANSACTION_OPERATIONS_MAX]:
                    tx.delete(source.agent_id, key, if_unchanged_since=source.commit_ts)
        commit_ts = tx.commit_ts or commit_ts
    return replace(point, check_parts=leftovers.check_parts(commit_ts)), commit_ts
