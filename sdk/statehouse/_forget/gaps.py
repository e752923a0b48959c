"""Counts the data that may be the customer's, but that nothing in the record ties to anyone.

A plan finds what has evidence. These are the places where the evidence is missing, so that finding
nothing there proves nothing. Each is a `Gap`, and fails the request until it is closed or accepted.
Only the memories of scripts are counted without failing it.

They concern the whole namespace and can be large, so they are counted from a few streams. A
thread is read only if it wrote a memory without a user, and its id may have been reused since.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Self

from statehouse._forget import memories
from statehouse._forget.model import Address, Check, Gap, Report, identifying_conditions
from statehouse._values.names import fit_name
from statehouse.config import user_metadata
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.tagging import FRAMEWORK, USER_ATTRIBUTE, Labels
from statehouse.integrations.langgraph.store_layout import WRITER_NAME_CHARS_MAX
from statehouse.models.events import ErasureChange

_ASSIGN_ADVICE: Final = (
    "If a field of their state names the user, assign them with"
    " `statehousectl threads --assign-users FIELD`. It also takes your own list, as a CSV file."
)


async def threads_without_user(client: Client, plan: Report) -> Gap:
    """Return the threads that never named a user, such as imported ones. Deleted threads count.

    They do so even if a thread with a user has taken the id since. A thread that the plan lists is
    left out, because the operator decides about it by name.
    """
    # For `forget account=7`, a thread with account=8 is someone else's even if it has no user.
    identity = dict.fromkeys(user_metadata(), "any") | identifying_conditions(plan.request.filter)
    names = [USER_ATTRIBUTE, *dict(Labels.of([identity]).pairs())]
    agents = await resolved(client.attribute_history(names=[FRAMEWORK, *names], without=names))

    listed = _listed_agents(plan)
    threads = []
    for agent in agents:
        # A node of release 0.4.0 ignores `without`.
        is_attributed = any(any(agent.values.get(name, ())) for name in names)
        if FRAMEWORK in agent.values and not is_attributed and agent.agent_id not in listed:
            threads.append(agent.agent_id)
    return Gap(
        kind="no-user",
        names=tuple(threads),
        description=f"{len(threads):,} thread(s) have no user, so any may be this customer's",
        advice=_ASSIGN_ADVICE,
    )


async def unlisted_versions(client: Client, plan: Report) -> list[memories.MemoryVersion]:
    """Return the versions of memories that name no user, unless the plan lists those memories.

    Raises:
        PermissionDeniedError: The caller may not read the commits of the store.
    """
    # These include whatever the request's own threads wrote, whether or not they are erased yet.
    not_erased = [item for item in plan.items if item.state != "erased"]
    return [
        version
        for version in await memories.versions_without_user(client)
        if not any(item.contains(version.address) for item in not_erased)
    ]


def memories_of_scripts(versions: Sequence[memories.MemoryVersion]) -> tuple[str, ...]:
    """Return the memories that were written outside any thread, so only their names say whose.

    They are reported, but are no `Gap`. Nearly every application has some, such as its policies or
    a list of products, and nothing could close that gap. The operator would learn to accept a large
    count with every request, and would then overlook the links that were really lost.
    """
    return _names_of({version.address for version in versions if version.source == "script"})


async def memories_with_lost_link(
    client: Client, versions: Sequence[memories.MemoryVersion]
) -> Gap:
    """Return the memories whose only link to a user was a thread that can no longer be read.

    If a run names no user, only its thread says whose the memories are that it writes. Suppose
    such a run in u1's thread wrote `cases/17`, and `expire --erase` or retention has since removed
    the thread. Then nothing leads from u1 to `cases/17`, even if a new thread has taken the id. An
    imported memory has lost that link too, because its source did not record which thread wrote it.

    Raises:
        PermissionDeniedError: The caller may not read the commits of the store.
    """
    lost = {version.address for version in versions if version.source == "import"}
    written_by_threads = [version for version in versions if version.source == "thread"]
    if written_by_threads:
        writers = await memories.writers_of_versions(client, written_by_threads)
        threads = await _ReadableThreads.read(client)
        for version in written_by_threads:
            names = writers.get(version.commit_ts, [])
            if not await threads.include_writer(names, version.commit_ts):
                lost.add(version.address)
    return Gap(
        kind="lost-link",
        names=_names_of(lost),
        description=(
            f"{len(lost):,} memory item(s) name no user, and were imported, or written by threads"
            " that are erased, trimmed or stored elsewhere"
        ),
        advice=(
            "Name those that are this customer's as memories to erase, or check a text that they"
            " would have. The others can only be accepted."
        ),
    )


class _ReadableThreads:
    """The threads whose attributes, and so whose users, can still be read."""

    def __init__(self, client: Client, oldest_attributes: dict[str, int]) -> None:
        self._client = client
        self._oldest_attributes = oldest_attributes
        """For each thread, the commit of the oldest readable version of its attributes."""
        self._destroyed_until: dict[str, int] = {}

    @classmethod
    async def read(cls, client: Client) -> Self:
        """Find them all, with one search."""
        oldest: dict[str, int] = {}
        # Attributes are stored as JSON pairs, such as ["framework","langgraph"].
        async for page in each(client.find_text(f'["{FRAMEWORK}",', history=True, commits=False)):
            for match in page.matches:
                if match.place == "attributes":
                    known = oldest.get(match.agent_id, match.commit_ts)
                    oldest[match.agent_id] = min(known, match.commit_ts)
        return cls(client, oldest)

    async def include_writer(self, writer_names: Iterable[str], commit_ts: int) -> bool:
        """Return whether a thread that made a commit is among them, and not merely its id."""
        for name in writer_names:
            for thread in self._threads_named(name):
                if self._oldest_attributes[thread] <= commit_ts:
                    return True
                # Newer attributes may be the same thread's: with `durability="exit"`, a run writes
                # memories before its first checkpoint.
                if thread not in self._destroyed_until:
                    self._destroyed_until[thread] = await self._read_destroyed_until(thread)
                if self._destroyed_until[thread] <= commit_ts:
                    return True
        return False

    def _threads_named(self, writer_name: str) -> list[str]:
        if len(writer_name) < WRITER_NAME_CHARS_MAX:
            thread = fit_name(writer_name)
            return [thread] if thread in self._oldest_attributes else []
        # A commit has only the start of a long name.
        return [thread for thread in self._oldest_attributes if thread.startswith(writer_name)]

    async def _read_destroyed_until(self, thread: str) -> int:
        """Return the last removal or erasure of an id before its readable attributes, or 0."""
        oldest = self._oldest_attributes[thread]
        lineage = await resolved(self._client.lineage(thread))
        while lineage.removed_at > oldest:
            lineage = await resolved(self._client.lineage(thread, at=lineage.removed_at - 1))
        destroyed_until = lineage.removed_at
        async for event in each(self._client.replay(thread, end_ts=oldest, preview_bytes=0)):
            for operation in event.operations:
                change = operation.system_change
                if isinstance(change, ErasureChange) and not (change.key or change.prefix):
                    destroyed_until = max(destroyed_until, change.before or event.commit_ts)
        return destroyed_until


def unsearched_values(check: Check) -> Gap:
    """Return the threads, memories and agents in which the check met values it cannot read."""
    return Gap(
        kind="unsearched",
        names=check.unsearched,
        description=(
            f"{len(check.unsearched):,} thread(s) or memory item(s) have encrypted or compressed"
            " values, which could not be searched"
        ),
        advice="Only your application can read them.",
    )


def _listed_agents(plan: Report) -> set[str]:
    """Return the agents that are items of a plan, or are erased with one."""
    agent_ids: set[str] = set()
    for item in plan.items:
        if item.address.is_whole_agent:
            agent_ids.update(item.agent_ids)
    return agent_ids


def _names_of(addresses: Iterable[Address]) -> tuple[str, ...]:
    return tuple(address.name for address in sorted(addresses))
