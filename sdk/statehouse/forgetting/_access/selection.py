"""Decides what goes into a customer's copy. It starts from the plan of `forget`.

The two fail in opposite ways. An erasure that takes too much loses data, and a copy that does
discloses it. So this holds back some threads that `forget` would take: those in which someone else
may have written under the same id. And it needs no decision about the memories under the customer's
own id, because a person can still review the copy.

In the plan, `selected` then means included, and `kept` omitted.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final
from urllib.parse import unquote

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import FRAMEWORK, USER_ATTRIBUTE, Labels, grouped
from statehouse.conversations.users import TENANT_NAMES, User
from statehouse.errors import InvalidRequestError
from statehouse.forgetting._customer import memories
from statehouse.forgetting._customer.model import (
    Address,
    Item,
    ProgressCallback,
    Report,
    Request,
    identifying_conditions,
    user_conditions,
)
from statehouse.forgetting._customer.near_misses import reject_near_misses
from statehouse.forgetting._customer.plan import Planner
from statehouse.forgetting._customer.procedure import add_gaps, reject_unknown_acceptances
from statehouse.forgetting._customer.threads import ThreadSelector, describe_users, user_among
from statehouse.integrations.google_adk.layout import adk_user_of
from statehouse.integrations.langgraph._format import store_layout

_HISTORIES_MAX: Final = 8


async def select(
    client: AsyncStatehouse, request: Request, now: datetime, progress: ProgressCallback
) -> Report:
    """Return the plan of a copy, which may be read as of its `examined_at`.

    Raises:
        InvalidRequestError: As for `forget`, or the customer's id is that of several tenants.
    """
    await reject_near_misses(client, request)
    # Whoever has written up to this commit is known to the plan, which is read after it.
    head = await client.head()
    plan = await Planner(client, request, progress, histories_max=_HISTORIES_MAX).read(now)
    accepted = {item.name: item.why for item in plan.having("shared") if item.name in request.erase}
    if accepted:
        request, shared = replace(request, erase_shared=accepted), plan.having("shared")
        plan = await Planner(client, request, progress, histories_max=_HISTORIES_MAX).read(now)
        plan = _with_forks_apart(plan, shared)
    await reject_unknown_acceptances(client, plan)

    judge = _Judge(client, request, await _why_several_customers(client, plan))
    items = [await judge.thread(item) for item in plan.items]
    judge.reject_several_tenants()
    items = [await judge.memory(item) for item in items]
    plan = replace(plan, items=tuple(items), examined_at=head.commit_ts)
    return await add_gaps(client, plan, progress)


def _with_forks_apart(plan: Report, shared: Sequence[Item]) -> Report:
    """Return a plan in which including a shared thread decides nothing about its forks.

    An erasure must take them along. A copy need not, and another user may have continued one.
    """
    accepted, names = plan.request.erase_shared, {item.name for item in plan.items}
    items = [replace(item, forks=()) if item.name in accepted else item for item in plan.items]
    return replace(plan, items=(*items, *(item for item in shared if item.name not in names)))


async def _why_several_customers(client: AsyncStatehouse, plan: Report) -> str:
    """Explain that a filter without a user, such as `tenant=acme`, selects several, if it does."""
    request = plan.request
    if user_conditions(request.filter):
        return ""
    selector = ThreadSelector(client, request.filter, histories_max=_HISTORIES_MAX)
    users: dict[str, User] = {}
    for item in plan.having("selected"):
        if item.kind == "memory" or item.name in request.keep | request.erase:
            continue
        users |= {user.id: user for user in await selector.users_of(item.address.agent_id)}
        if len(users) > 1:
            return f"the filter selects the threads of {describe_users(list(users.values()))}"
    return ""


class _Judge:
    """Corrects the states of a plan's items. Pass all of them to `thread` before `memory`."""

    def __init__(self, client: AsyncStatehouse, request: Request, why_several: str) -> None:
        self._client = client
        self._request = request
        self._why_several = why_several
        users = user_conditions(request.filter)
        others = {name: text for name, text in request.filter.metadata.items() if name not in users}
        self._named_tenant = others if users else {}
        """The metadata beside the user in the filter. Any of it may be their tenant."""
        self._infers_tenant = bool(users) and others.keys().isdisjoint(TENANT_NAMES)
        self._tenants: set[tuple[str, str]] = set()
        """The values that the customer's threads have had under `TENANT_NAMES`."""
        self._own_threads: set[str] = set()
        self._is_own_folder: dict[tuple[str, ...], bool] = {}

    async def thread(self, item: Item) -> Item:
        """Return an item, held back if it is a selected thread that may be someone else's too."""
        if item.state != "selected":
            return item
        request = self._request
        if not request.keep.isdisjoint([item.name, *item.forks]):
            return replace(item, state="kept")
        if item.kind == "memory" or item.name in request.erase:
            return item
        for agent_id in item.agent_ids:
            why = self._why_several or await self._why_doubtful(agent_id)
            if why and not request.include_shared:
                return replace(item, state="shared", why=why, is_shared=True)
            if not why:
                self._own_threads.add(agent_id[: store_layout.WRITER_NAME_CHARS_MAX])
        return item

    async def _why_doubtful(self, agent_id: str) -> str:
        """Explain why a thread may have another customer's words. Also note its tenants."""
        history = self._client.tooling.attribute_history
        named = Labels.of([self._named_tenant]).indexed_pairs()
        names = [*dict(named), *(TENANT_NAMES if self._infers_tenant else ())]
        for agent in await history(agent_id=agent_id, names=names) if names else ():
            for name, values in agent.values.items():
                if self._infers_tenant and name in TENANT_NAMES:
                    self._tenants.update((name, value) for value in values if value)
                elif len(values) > 1:
                    return f"{name} has been {' and '.join(sorted(values))} in {agent_id}"

        identity = identifying_conditions(self._request.filter)
        if not identity:
            return ""
        labels = Labels.of([dict.fromkeys(user_metadata(), "any") | identity])
        without = [USER_ATTRIBUTE, *dict(labels.pairs())]
        for agent in await history(agent_id=agent_id, names=[FRAMEWORK], without=without):
            if FRAMEWORK in agent.values:
                return f"a thread without a user has had the id {agent_id} too"
        return ""

    def reject_several_tenants(self) -> None:
        """Raise InvalidRequestError if the filter may have selected several tenants' customers."""
        for name, values in grouped(sorted(self._tenants)).items():
            if len(values) > 1:
                raise InvalidRequestError(
                    f"{self._request.filter} has threads with {name}={values[0]} and with"
                    f" {name}={values[1]}, who may be different people; nothing was written. Add"
                    f" {name} to the filter. If they are one person, export each {name} in turn"
                )

    async def memory(self, item: Item) -> Item:
        """Return an item, selected if it is a proposed memory that is plainly the customer's."""
        if item.kind != "memory" or item.state != "proposed" or item.other_writers:
            return item
        if not self._request.is_named_after_customer(item.address):
            return item
        is_own = await self._is_in_own_folder(item.address) or await self._is_own_work(item.address)
        return replace(item, state="selected") if is_own else item

    async def _is_own_work(self, address: Address) -> bool:
        """Return whether the customer's threads wrote every version of a memory."""
        versions = await memories.readable_versions(self._client, address)
        return bool(versions) and all(self._own_threads.intersection(v.threads) for v in versions)

    async def _is_in_own_folder(self, address: Address) -> bool:
        """Return whether a memory's folder shows whose it is. A key does not: see `orders/17`."""
        if address.is_in_store:
            labels, _ = store_layout.item_names(address.agent_id, address.key or address.prefix, {})
        elif address.is_whole_agent and adk_user_of(address.agent_id):
            labels = tuple(map(unquote, address.agent_id.split("/")))
        else:
            return False
        if labels not in self._is_own_folder:
            self._is_own_folder[labels] = await self._names_only_customer(labels)
        return self._is_own_folder[labels]

    async def _names_only_customer(self, labels: tuple[str, ...]) -> bool:
        """Return whether labels name the customer, and neither another tenant nor another user."""
        ids, tenant = self._request.customer_ids, set(self._named_tenant.values())
        if not (self._request.names_customer(labels) and tenant.issubset(labels)):
            return False
        own = ids | tenant | {value for _, value in self._tenants}
        others = [label for label in labels if label not in own]
        if await self._has_tenant(others):
            return False
        # `2/orders/7` may be an order of user 2, and `7/2` user 2 of organization 7, even if the
        # customer's own organization is 2.
        last_id = max(index for index, label in enumerate(labels) if label in ids)
        return await user_among(self._client, [*others, *labels[last_id + 1 :]]) is None

    async def _has_tenant(self, labels: Sequence[str]) -> bool:
        for label in labels:
            where = grouped(Labels.of([dict.fromkeys(TENANT_NAMES, label)]).indexed_pairs())
            if where and await self._client.tooling.attribute_history(where, limit=1):
                return True
        return False
