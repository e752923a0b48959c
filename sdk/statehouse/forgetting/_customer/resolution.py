"""Answers "whose data is this?" for `forget`, for the export and for the console.

`identity.py` says who is meant, `plan.py` finds what may be theirs, and `ownership.py` decides.
In the result, what is the customer's on evidence is `selected`, or is a proposed memory with
`is_own`. The latter may be copied, because a person can review a copy. To erase it still takes the
operator's word.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.conversations._decoding.tagging import FRAMEWORK
from statehouse.conversations.users import User
from statehouse.forgetting._customer.attempts import Erasure
from statehouse.forgetting._customer.check import Occurrence
from statehouse.forgetting._customer.gaps import naming_attributes
from statehouse.forgetting._customer.identity import identify
from statehouse.forgetting._customer.items import Item
from statehouse.forgetting._customer.plan import Planner
from statehouse.forgetting._customer.report import ProgressCallback, Report
from statehouse.forgetting._customer.request import Request, user_conditions
from statehouse.forgetting._customer.threads import ThreadSelector, describe_users

_HISTORIES_MAX_OF_COPY: Final = 8


async def resolve(
    client: AsyncStatehouse,
    request: Request,
    now: datetime,
    progress: ProgressCallback,
    *,
    occurrences: Iterable[Occurrence] = (),
    just_erased: Collection[Erasure] = (),
    for_copy: bool = False,
) -> Report:
    """Return what is a customer's, what may be and why, and whether the request covers them.

    Args:
        client: The client.
        request: Who is meant, and the operator's decisions.
        now: Ages in the filter count back from this time.
        progress: Receives the current step.
        occurrences: Where a search has found the request's texts.
        just_erased: The erasures of this attempt, in case they cannot be read from the cluster.
        for_copy: Whether the data is to be disclosed. A thread is then shared also if someone
            else merely may have written in it.

    Raises:
        InvalidRequestError: The id is used in several tenants, and the request names none. Or a
            named memory namespace is above the customer's own.
        NotFoundError: The request names only memories, and one of them never existed.
    """
    # Whoever has written up to this commit is known to the plan, which is read after it.
    head = await client.head()
    identity = await identify(client, request, just_erased)
    if not just_erased:  # Otherwise the request was accepted, and is owed its report.
        identity.reject_if_ambiguous()
    histories_max = _HISTORIES_MAX_OF_COPY if for_copy else None
    planner = Planner(client, request, identity, progress, histories_max=histories_max)
    plan = await planner.read(now, occurrences=occurrences, just_erased=just_erased)
    if for_copy:
        why = await _why_several_customers(client, plan)
        items = [await _held_back_if_doubtful(client, request, item, why) for item in plan.items]
        plan = replace(plan, items=tuple(items))
    return replace(plan, marks=identity.marks, examined_at=head.commit_ts)


async def _why_several_customers(client: AsyncStatehouse, plan: Report) -> str:
    """Explain that a filter without a user, such as `tenant=acme`, selects several, if it does."""
    request = plan.request
    if user_conditions(request.filter):
        return ""
    selector = ThreadSelector(client, request.filter, histories_max=_HISTORIES_MAX_OF_COPY)
    users: dict[str, User] = {}
    for item in plan.having("selected"):
        if item.kind == "memory" or item.name in request.keep | request.erase:
            continue
        users |= {user.id: user for user in await selector.users_of(item.address.agent_id)}
        if len(users) > 1:
            return f"the filter selects the threads of {describe_users(list(users.values()))}"
    return ""


async def _held_back_if_doubtful(
    client: AsyncStatehouse, request: Request, item: Item, why_several: str
) -> Item:
    """Return an item, as shared if it is a selected thread that may be someone else's too."""
    is_named = item.name in request.erase or not request.keep.isdisjoint([item.name, *item.forks])
    if item.state != "selected" or item.kind == "memory" or is_named or request.include_shared:
        return item
    for agent_id in item.agent_ids:
        if why := why_several or await _why_doubtful(client, request, agent_id):
            return replace(item, state="shared", why=why, is_shared=True)
    return item


async def _why_doubtful(client: AsyncStatehouse, request: Request, agent_id: str) -> str:
    """Explain why a thread may have another customer's words."""
    if not request.customer_ids:
        return ""
    history, without = client.tooling.attribute_history, naming_attributes(request)
    for agent in await history(agent_id=agent_id, names=[FRAMEWORK], without=without):
        if FRAMEWORK in agent.values:
            return f"a thread without a user has had the id {agent_id} too"
    return ""
