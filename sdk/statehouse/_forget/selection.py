"""Decides which threads a request erases, and finds those that it has already erased."""

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from statehouse._forget.model import Progress, Remainder, Request
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.tagging import Labels
from statehouse.conversations.threads import find_threads, labels_at
from statehouse.errors import PermissionDeniedError, TrimmedError
from statehouse.integrations.langgraph import store_layout
from statehouse.models.events import ErasureChange
from statehouse.models.retention import ErasureStatus

WHOLE_THREAD: Final[dict[str, Any]] = {"everything": True, "forks": True, "remove": True}
"""The arguments of `erase` for a thread."""


@dataclass(slots=True)
class Selection:
    """The threads that match a request.

    Attributes:
        planned: The dry run of each one that is to be erased, by agent.
        erased: The agents that an earlier attempt erased.
        kept: Those that the request must not or cannot erase.
    """

    planned: dict[str, ErasureStatus] = field(default_factory=dict)
    erased: list[str] = field(default_factory=list)
    kept: list[Remainder] = field(default_factory=list)


async def select(client: Client, request: Request, now: datetime, progress: Progress) -> Selection:
    """Examine the threads that match now, and those that did when they were deleted."""
    selection = Selection()
    if not request.filter:
        return selection
    progress("Finding threads")
    agents = []
    for thread in await resolved(find_threads(client, **request.filter.arguments(now))):
        if thread.path:
            advice = (
                f"its conversation {thread.path!r} shares this agent with others; delete that"
                " through your application's store, with erase_on_delete=True"
            )
            selection.kept.append(Remainder("thread", thread.agent_id, "", advice))
        else:
            agents.append(thread.agent_id)
    removed = await resolved(client.list_agents(removed=True))
    removed = [agent_id for agent_id in removed if not agent_id.startswith(store_layout.AGENTS)]
    for number, agent_id in enumerate(removed, 1):
        progress(f"Checking deleted thread {number:,} of {len(removed):,}")
        with suppress(PermissionDeniedError):
            if await _was_forgotten(client, request, agent_id):
                selection.erased.append(agent_id)
            elif await _matched_when_deleted(client, request, agent_id):
                agents.append(agent_id)
    for number, agent_id in enumerate(agents, 1):
        progress(f"Checking thread {number:,} of {len(agents):,}")
        await _plan(client, request, agent_id, selection)
    return selection


async def _plan(client: Client, request: Request, agent_id: str, selection: Selection) -> None:
    try:
        plan = await resolved(client.erase(agent_id, **WHOLE_THREAD, dry_run=True))
        advice = "" if request.include_shared else await _sharing(client, request, plan)
    except PermissionDeniedError as error:
        advice = str(error)
    if advice:
        selection.kept.append(Remainder("thread", agent_id, "", advice))
    else:
        selection.planned[agent_id] = plan


async def _sharing(client: Client, request: Request, plan: ErasureStatus) -> str:
    """Say who else has a thread, or a fork that its erasure would break. Empty if nobody does."""
    values: dict[str, set[str]] = {name: set() for name in [*request.filter.metadata, "user_id"]}
    forks = [fork.agent for fork in plan.forks]
    forks += [copy.agent for copy in plan.remaining if copy.relation == "fork"]
    for agent_id in [plan.agent, *forks]:
        _, labels = await _last_labels(client, request, agent_id)
        for name, seen in values.items():
            seen.update(labels.metadata.get(name, ()))
            if len(seen) > 1:
                subject = "it is" if agent_id == plan.agent else f"its fork {agent_id} is"
                return (
                    f"{subject} shared: {name} is {' and '.join(sorted(seen)[:3])}. To erase it for"
                    " everyone, include shared threads"
                )
    if plan.incomplete:
        return (
            "it has copies that cannot all be checked, which may be someone else's. To erase it"
            " anyway, include shared threads"
        )
    return ""


async def _was_forgotten(client: Client, request: Request, agent_id: str) -> bool:
    """An erasure destroys the labels that matched, but its own metadata stays."""
    events = [event async for event in each(client.replay(agent_id, last=1, preview_bytes=0))]
    return any(
        event.metadata.run_id == request.run_id
        and isinstance(item.system_change, ErasureChange)
        and not item.system_change.prefix
        for event in events
        for item in event.operations
    )


async def _matched_when_deleted(client: Client, request: Request, agent_id: str) -> bool:
    """A deleted thread is still in the history. It has no status or last activity to match."""
    wanted = request.filter
    if wanted.status or wanted.since or wanted.until:
        return False
    framework, labels = await _last_labels(client, request, agent_id)
    return (
        bool(framework) and wanted.framework in ("", framework) and labels.includes(request.labels)
    )


async def _last_labels(client: Client, request: Request, agent_id: str) -> tuple[str, Labels]:
    """Return an agent's framework and labels: now, or else just before its removal."""
    framework, labels = await labels_at(client, agent_id, None, request.labels)
    if not framework and (removed_at := (await resolved(client.lineage(agent_id))).removed_at):
        with suppress(TrimmedError):
            return await labels_at(client, agent_id, removed_at - 1, request.labels)
    return framework, labels
