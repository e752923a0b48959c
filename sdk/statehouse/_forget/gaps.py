"""Counts the data that may be the customer's, but that nothing in the record ties to anyone.

A plan finds what has evidence. These are the places where the evidence is missing, so that finding
nothing there proves nothing. Each is a `Gap`, and fails the request until it is closed or accepted.

They concern the whole namespace and can be large, so they are counted from a few streams. No
thread is read.
"""

from collections.abc import Iterable
from typing import Final

from statehouse._forget import memories
from statehouse._forget.model import Address, Check, Gap, Report, identifying_conditions
from statehouse._values.names import fit_name
from statehouse.config import user_metadata
from statehouse.conversations.clients import Client, resolved
from statehouse.conversations.tagging import FRAMEWORK, USER_ATTRIBUTE, Labels
from statehouse.integrations.langgraph.store_layout import WRITER_NAME_CHARS_MAX

_ASSIGN_ADVICE: Final = (
    "If a field of their state names the user, assign them with"
    " `statehousectl threads --assign-users FIELD`."
)


async def threads_without_user(client: Client, plan: Report) -> Gap:
    """Return the threads that never named a user, such as imported ones. Deleted threads count.

    A thread that the plan lists is left out, because the operator decides about it by name.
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


async def memories_with_lost_link(client: Client, plan: Report) -> Gap:
    """Return the memories whose only link to a user was a thread that can no longer be read.

    If a run names no user, only its thread says whose the memories are that it writes. Suppose
    such a run in u1's thread wrote `cases/17`, and `expire --erase` or retention has since removed
    the thread. Then nothing leads from u1 to `cases/17`.

    Raises:
        PermissionDeniedError: The caller may not read the commits of the store.
    """
    versions = []
    not_erased = [item for item in plan.items if item.state != "erased"]
    for version in await memories.versions_without_user(client):
        if not any(item.contains(version.address) for item in not_erased):
            versions.append(version)

    lost_memories: set[Address] = set()
    lost_threads: set[str] = set()
    if versions:
        writers = await memories.writers_of_versions(client, versions)
        # The plan has followed the writes of the threads that this request erased.
        known_threads = _listed_agents(plan)
        for agent in await resolved(client.attribute_history()):
            known_threads.add(agent.agent_id)
        for version in versions:
            names = writers.get(version.commit_ts, [])
            if not any(_is_known(name, known_threads) for name in names):
                lost_memories.add(version.address)
                lost_threads.update(names)
    return Gap(
        kind="lost-link",
        names=_names_of(lost_memories),
        description=(
            f"{len(lost_memories):,} memory item(s) name no user, and the {len(lost_threads):,}"
            " thread(s) that wrote them were erased, trimmed or stored elsewhere"
        ),
        advice=(
            "Name those that are this customer's as memories to erase, or check a text that they"
            " would have. The others can only be accepted."
        ),
    )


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


def _is_known(writer_name: str, known_threads: set[str]) -> bool:
    if len(writer_name) < WRITER_NAME_CHARS_MAX:
        return fit_name(writer_name) in known_threads
    # A commit has only the start of a long name.
    return any(thread.startswith(writer_name) for thread in known_threads)


def _names_of(addresses: Iterable[Address]) -> tuple[str, ...]:
    return tuple(address.name for address in sorted(addresses))
