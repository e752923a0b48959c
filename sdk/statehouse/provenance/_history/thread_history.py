"""Reads everything that ever happened in a thread: on all branches, and before it was deleted."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from statehouse.conversations._decoding.decoders import decoder_of, fits_any_layout
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import Labels, Pair
from statehouse.conversations._threads.generations import commits_by_generation, ends_generation
from statehouse.conversations._threads.reading import decode_keys
from statehouse.conversations._threads.thread_customers import read_clerks_tenants
from statehouse.conversations._threads.threads import labels_at
from statehouse.conversations.customers import CustomerId, customers_in, has_several_tenants
from statehouse.conversations.model import ASSIGNMENT_REASON, Placeholder
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations._base.recorded_requests import concerns_only_requests
from statehouse.models import Lineage
from statehouse.models.events import ErasureChange, ReplayEvent
from statehouse.provenance._history.turns import Agent, ThreadHistory, ThreadTurn, split_into_turns

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


class ThreadIdentity(NamedTuple):
    """The framework's id for a thread, its customers, and that framework if it is known."""

    thread_id: str
    customers: tuple[CustomerId, ...] = ()
    framework: str = ""
    has_several_tenants: bool = False
    of_clerks: frozenset[Pair] = frozenset()


async def read_generations(latest: Source, agent: Agent, end_ts: int) -> list[ThreadHistory]:
    """Return the generations of a thread, oldest first. There are none if it is not a thread.

    `latest` is the agent at the latest commit.
    """
    lineage = await latest.client.lineage(agent.agent_id)
    generations = await commits_by_generation(
        latest.client, agent.agent_id, end_ts, was_never_removed=not lineage.removed_at
    )
    histories = []
    for commits in generations:
        history = await _decode_generation(latest, agent, commits, lineage)
        if history is not None:
            histories.append(history)
    return histories


async def _decode_generation(
    latest: Source, agent: Agent, events: Sequence[ReplayEvent], lineage: Lineage
) -> ThreadHistory | None:
    """Return the thread that these commits make up, or None if they are not a thread's."""
    if not _has_framework_keys(agent, events):
        return None
    client = latest.client
    identity = await _last_identity(client, agent, events)
    keys_by_commit = {}
    losses = set()
    for event in events:
        keys_by_commit[event.commit_ts] = [item.key for item in event.operations if item.key]
        # A trimmed value is not a loss by itself. Most are bookkeeping, and the decoder returns a
        # placeholder for those that were messages.
        if _shows_erasure(event):
            losses.add(Placeholder.of("erased"))
    try:
        decoded = await decode_keys(
            client, agent.agent_id, keys_by_commit, latest=latest, framework=identity.framework
        )
    except TrimmedError:
        decoded = {}
        losses.add(Placeholder.of("trimmed"))

    # A thread that has lost all its values cannot be decoded, but still has a thread's keys. It
    # must be reported, because its customer may have been told.
    if not decoded and not losses:
        return None

    steps_by_commit = {commit_ts: commit.steps for commit_ts, commit in decoded.items()}
    turns = split_into_turns(agent, events, steps_by_commit)
    losses.update(_unreadable_messages(turns))
    if not _records_reads({commit.framework for commit in decoded.values()}, events):
        for turn in turns:
            turn.records_reads = False
            turn.has_unknown_reads = True
    # The agent's ancestry describes this generation only if the fork is among its commits.
    fork = None
    if lineage.ancestry and lineage.ancestry[0].forked_at in keys_by_commit:
        fork = lineage.ancestry[0]
    return ThreadHistory(
        agent=agent,
        thread_id=identity.thread_id,
        customers=identity.customers,
        has_several_tenants=identity.has_several_tenants,
        of_clerks=identity.of_clerks,
        turns=turns,
        fork=fork,
        forks=lineage.forks,
        losses=losses,
        is_deleted=ends_generation(events[-1]),
    )


def _records_reads(frameworks: set[str], events: Sequence[ReplayEvent]) -> bool:
    decoders = [decoder_of(framework) for framework in frameworks]
    return all(decoder is not None and decoder.records_reads(events) for decoder in decoders)


def _shows_erasure(event: ReplayEvent) -> bool:
    for operation in event.operations:
        if concerns_only_requests(operation):
            continue  # The conversation is still whole.
        if operation.erased or isinstance(operation.system_change, ErasureChange):
            return True
    return False


def _has_framework_keys(agent: Agent, events: Sequence[ReplayEvent]) -> bool:
    for event in events:
        for operation in event.operations:
            if operation.key and fits_any_layout(agent.agent_id, operation.key):
                return True
    return False


def _unreadable_messages(turns: Sequence[ThreadTurn]) -> set[Placeholder]:
    placeholders = set()
    for turn in turns:
        for item in turn.messages:
            text = item.message.text
            # "unsupported" is an object of the application's own class, which is no message and
            # so cannot have been an answer.
            if isinstance(text, Placeholder) and text.reason != "unsupported":
                placeholders.add(text)
    return placeholders


async def _last_identity(
    client: AsyncStatehouse, agent: Agent, events: Sequence[ReplayEvent]
) -> ThreadIdentity:
    """Return the id and users that a generation had at its end."""
    identity = await identify_thread(client, agent.agent_id, events[-1].commit_ts)
    if identity is None:
        # A deletion also removes the attributes that name the user, so look before it.
        for event in reversed(events):
            writes_a_value = any(item.key and not item.deleted for item in event.operations)
            if writes_a_value or event.metadata.reason == ASSIGNMENT_REASON:
                identity = await identify_thread(client, agent.agent_id, event.commit_ts)
                break
    return identity or ThreadIdentity(thread_id=agent.agent_id)


async def identify_thread(client: AsyncStatehouse, agent_id: str, at: int) -> ThreadIdentity | None:
    """Return a thread's id and users at a commit, or None if it was not known to be a thread."""
    try:
        framework, labels = await labels_at(client, agent_id, at, Labels())
        decoder = decoder_of(framework)
        if decoder is None:
            return None
        thread_id = await decoder.thread_id(Source(client, agent_id, at))
    except (NotFoundError, TrimmedError):
        return None
    metadata = labels.redacted().metadata
    of_clerks = await read_clerks_tenants(client, agent_id, metadata, at)
    customers = customers_in(metadata, of_clerks)
    return ThreadIdentity(thread_id, customers, framework, has_several_tenants(metadata), of_clerks)
