"""Counts the data that may be the customer's, but that nothing in the record ties to anyone.

A plan finds what has evidence. These are the places where the evidence is missing, so that finding
nothing there proves nothing. Each is a `Gap`, and fails the request until it is closed or accepted.
Two kinds of memories are counted without failing it: those of scripts, and imported ones that are
named after another user.

The node lists them from its indexes, so the cost follows the data whose writer named no user.
"""

from collections.abc import Iterable
from dataclasses import replace

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import FRAMEWORK, LAYOUT, USER_ATTRIBUTE, Labels
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.items import Address, Coverage, Gap, listed_agents
from statehouse.forgetting._customer.report import Check, Report
from statehouse.forgetting._customer.request import Request, identifying_conditions, user_conditions
from statehouse.integrations._base.memory_files import MEMORY_FILES_LAYOUT
from statehouse.integrations.pydantic_ai.shared_store import MOVED_LAYOUT


def naming_attributes(request: Request) -> list[str]:
    """Return the attributes that say whose a thread is. For `account=7`, `account` is one."""
    metadata = dict.fromkeys(user_metadata(), "any") | identifying_conditions(request.filter)
    return [USER_ATTRIBUTE, *dict(Labels.of([metadata]).pairs())]


async def threads_without_user(client: AsyncStatehouse, plan: Report) -> Gap:
    """Return the threads that never named a user, such as imported ones. Deleted threads count.

    They do so even if a thread with a user has taken the id since. A thread that the plan lists is
    left out, because the operator decides about it by name. The files of Anthropic's memory tool
    count as one thread for each agent.
    """
    names = naming_attributes(plan.request)
    agents = await client.tooling.attribute_history(
        names=[FRAMEWORK, LAYOUT, *names], without=names
    )

    listed = listed_agents(plan.items)
    threads, has_files = [], False
    for agent in agents:
        layouts = agent.values.get(LAYOUT, ())
        is_thread = FRAMEWORK in agent.values and MOVED_LAYOUT not in layouts
        if (is_thread or MEMORY_FILES_LAYOUT in layouts) and agent.agent_id not in listed:
            threads.append(agent.agent_id)
            has_files |= not is_thread
    subject = "thread(s) or set(s) of memory files" if has_files else "thread(s)"
    assign = client.tooling.target.command("threads", options=["--assign-users", "FIELD"])
    return Gap(
        kind="no-user",
        names=tuple(threads),
        description=f"{len(threads):,} {subject} have no user, so any may be this customer's",
        advice=(
            f"If a field of their state names the user, assign them with `{assign}`. It also takes"
            " your own list, as a CSV file."
            + (" Give the memory tool the user in its metadata=." if has_files else "")
        ),
    )


async def add_memories_without_user(client: AsyncStatehouse, plan: Report) -> Report:
    """Return a plan with the memories that it does not list, and whose writer named no user.

    What a script wrote is reported, but is no `Gap`. Nearly every application has some, such as its
    policies or a list of products, and nothing could close that gap. The operator would learn to
    accept a large count with every request, and would then overlook the links that were really
    lost. The same goes for an imported `memories/u210/note`, if u210 is another known user.
    """
    # These include whatever the request's own threads wrote, whether or not they are erased yet.
    not_erased = Coverage(item for item in plan.items if item.state != "erased")
    # With `account=7`, the user u210 may be this very customer.
    knows_user = bool(user_conditions(plan.request.filter))

    of_scripts, of_other_users, lost = set(), set(), set()
    for version in await client.tooling.find_memories(unattributed=True):
        address = memories.address_of(version)
        if address in not_erased:
            continue
        if version.origin == "script":
            of_scripts.add(address)
        elif version.origin == "named-import" and knows_user:
            of_other_users.add(address)
        else:
            lost.add(address)
    plan = replace(
        plan, unlinked=_names_of(of_scripts), imported_for_others=len(of_other_users - lost)
    )
    return plan.with_gap(_lost_links(lost))


def _lost_links(lost: set[Address]) -> Gap:
    """Describe the memories whose only link to a user was a thread that can no longer be read.

    If a run names no user, only its thread says whose the memories are that it writes. Suppose
    such a run in u1's thread wrote `cases/17`, and `expire --erase` or retention has since removed
    the thread. Then nothing leads from u1 to `cases/17`, even if a new thread has taken the id. An
    imported memory has lost that link too, because its source did not record which thread wrote it.
    """
    return Gap(
        kind="lost-link",
        names=_names_of(lost),
        description=(
            f"{len(lost):,} memory item(s) have no record of whose run wrote them: they were"
            " imported, or their threads are erased, trimmed or stored elsewhere"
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


def _names_of(addresses: Iterable[Address]) -> tuple[str, ...]:
    return tuple(address.name for address in sorted(addresses))
