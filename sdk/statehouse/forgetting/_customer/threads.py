"""Decides which threads a filter selects, and whether they belong to someone else too.

`forget` and `expire` both select with this module, so that a filter means the same to both.

An erasure covers a thread's whole history, so the selection looks at that history. A listing such
as `find_threads` is not enough: it omits deleted threads, and it matches outdated metadata.

A thread matches if it meets every condition of the filter:

    condition               the thread matches if                        deleted threads
    user_id=u1 (a user)     it ever had that id, under any user name     can match
    team=a, beside a user   it ever had that value, which is a tenant    can match
    plan=free, without one  that is its latest value of `plan`           can match
    a tag                   it has the tag, or had it when deleted       can match
    a framework             that framework ever wrote it                 can match
    a status or a time      `find_threads` lists it now                  never match

A "user name" is a metadata name that identifies users, such as `user_id` or `langfuse_user_id`.
"Labels" are metadata and tags. A filter that is not empty always has a label, because `forget` and
`expire` reject any other. With a status or a time, only what `find_threads` lists for the whole
filter can match, so the user must then be under a name by which the listing finds them.

`ownership.py` decides about the user and the tenant. The other conditions only narrow the result.

`ThreadSelector.select` works in two steps. Queries in the node first narrow all agents down to a
few *candidates*, which may include too many but never too few. Then `examine` reads the history of
each candidate, and has one of three results:

    selected   It certainly matches.
    proposed   It may match, but the evidence is missing, so the operator has to decide.
    None       It does not match.

Nothing is erased here. `plan.py` passes each selected thread to `why_shared`, and holds it back if
it, or one of its forks, has had another user or tenant too. So a thread is erased without a further
decision only if it certainly matches and is not shared, and its forks are then erased with it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import (
    FRAMEWORK,
    LABELS,
    OVERFLOW,
    Labels,
    attribute_value,
)
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations._threads.threads import find_threads
from statehouse.conversations.users import User
from statehouse.forgetting._customer.identity import Identity
from statehouse.forgetting._customer.items import Address, Item, ItemKind, batched, first_names
from statehouse.forgetting._customer.ownership import Verdict, decide
from statehouse.forgetting._customer.request import (
    SEARCHED_CHARS_MAX,
    identifying_conditions,
    user_conditions,
    whole_customer,
)
from statehouse.forgetting._customer.thread_history import (
    PastValues,
    ThreadHistory,
    merge_values,
    user_names,
    users_in,
)
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, LARGE_METADATA
from statehouse.limits import SEARCH_AGENTS_MAX

USERS_SHOWN_MAX: Final = 3
"""How many of a thread's users an explanation names."""


class ThreadSelector:
    """Applies one filter. It reads each thread's history once, so use a new one to see changes.

    With `histories_max`, it keeps only so many in memory, and reads the others again.

    Attributes:
        left: After `select`, the customer's threads that another condition has ruled out.
    """

    def __init__(
        self,
        client: AsyncStatehouse,
        thread_filter: ThreadFilter,
        *,
        histories_max: int | None = None,
    ) -> None:
        self._client = client
        self._histories_max = histories_max
        self._filter = thread_filter
        self._histories: dict[str, ThreadHistory] = {}
        self._listed: set[str] = set()
        self._listed_without_tenant: set[str] = set()
        self.left: set[str] = set()

        self._customer = Identity(thread_filter)
        self._wanted_users = user_conditions(thread_filter)
        metadata = {} if self._wanted_users else dict(sorted(thread_filter.metadata.items()))
        self._wanted_labels = Labels.of([metadata], thread_filter.tag)
        """What must hold at the end of a thread's history. A user and a tenant may at any point."""

        # A status and a last activity exist only in the listing, not in a thread's history.
        self._requires_listing = bool(
            thread_filter.status or thread_filter.since or thread_filter.until
        )

    async def select(self, now: datetime) -> list[Item]:
        """Return the threads that match or may match, ordered by id. An empty filter selects none.

        Args:
            now: Ages in the filter, such as `1h ago`, count back from this time.
        """
        if not self._filter:
            return []
        items, whole = [], Identity(whole_customer(self._filter))
        for agent_id in sorted(await self.find_candidates(now)):
            item = await self.examine(agent_id)
            if item is not None:
                items.append(item)
                continue
            history = await self.history_of(agent_id)
            if history.is_thread and decide(whole, history).owner != "other":
                self.left.add(agent_id)
        return items

    # -- Step 1: find the candidates ---------------------------------------------------------------

    async def find_candidates(self, now: datetime) -> set[str]:
        """Return the threads that are listed for the filter, and those that once may have been."""
        listing = await find_threads(self._client, **self._filter.arguments(now))
        self._listed = {thread.agent_id for thread in listing}
        if self._requires_listing and self._customer.named_tenants:
            where = tuple(f"{name}={user_id}" for name, user_id in self._wanted_users.items())
            arguments = replace(self._filter, where=where).arguments(now)
            listing = await find_threads(self._client, **arguments)
            self._listed_without_tenant = {thread.agent_id for thread in listing}
        return self._listed | await self._candidates_in_history()

    async def _candidates_in_history(self) -> set[str]:
        """Return the agents that may ever have met one condition of the filter.

        One condition is enough, because `examine` tests them all. The user is the most selective
        one, so it is used if the filter has one.

        Most threads are found by their attributes, which are an index of their metadata. That index
        has two holes, each of which takes a text search.
        """
        labels = Labels.of([self._wanted_users]) if self._wanted_users else self._wanted_labels
        indexed_pairs = labels.indexed_pairs()
        name, value = (indexed_pairs or labels.pairs())[0]

        wanted_attributes = {}
        if self._wanted_users:
            # `user_id=u1` also finds a thread with `langfuse_user_id=u1`.
            wanted_attributes = dict.fromkeys(user_metadata(), sorted(self._customer.user_ids))
        elif indexed_pairs:
            wanted_attributes = {name: [value]}
        # The writer may have had a user name that this process does not know. An application with
        # STATEHOUSE_USER_METADATA=customer stores `customer=ada`, and `user_id=ada` must find it.
        is_other_metadata = bool(indexed_pairs) and not self._wanted_users
        users = [] if is_other_metadata else [attribute_value(value)]
        agents = await self._client.tooling.attribute_history(wanted_attributes, users=users)
        candidates = {agent.agent_id for agent in agents}

        if not indexed_pairs:
            # Hole 1: some metadata is never indexed, such as `run_id` or a value of 400 characters.
            return candidates | await self._search_metadata(value, agent_ids=None)
        # Hole 2: a thread with more metadata than fits in its attributes has the rest only in its
        # keys. With 50 names, `ticket=7` may be one of those that did not fit.
        agents = await self._client.tooling.attribute_history({OVERFLOW: ["true"]})
        overflowed = [agent.agent_id for agent in agents if agent.agent_id not in candidates]
        for batch in batched(overflowed, SEARCH_AGENTS_MAX):
            candidates |= await self._search_metadata(value, agent_ids=batch)
        return candidates

    async def _search_metadata(self, value: str, *, agent_ids: list[str] | None) -> set[str]:
        """Return those of some agents, or of all, that may have had a value in their metadata."""
        pages = self._client.find_text(
            value[:SEARCHED_CHARS_MAX], history=True, agent_ids=agent_ids, commits=False
        )
        found = set()
        async for page in pages:
            for match in page.matches:
                if match.place == "value" and _has_metadata(match.key):
                    found.add(match.agent_id)
            # An encrypted checkpoint may have any value.
            for version in page.unsearchable:
                if _has_metadata(version.key):
                    found.add(version.agent_id)
        return found

    # -- Step 2: examine each candidate ------------------------------------------------------------

    async def examine(self, agent_id: str) -> Item | None:
        """Return a candidate as a selected or proposed item, or None if it does not match."""
        address = Address(agent_id)
        history = await self.history_of(agent_id)
        verdict, wanted = await self.verdict_on(agent_id), self._wanted_labels

        # The listing proves every condition, except that the metadata is still the latest. For any
        # other candidate, such as a deleted thread, the history has to prove them.
        if agent_id not in self._listed:
            if self._requires_listing and agent_id not in self._listed_without_tenant:
                return None
            if verdict.owner == "other" or not self._had_framework(history):
                return None
            # If even its user cannot be read, its other labels cannot rule it out.
            is_unreadable = verdict.owner == "proposed" and not verdict.is_tenant_unknown
            if not (history.has_labels(wanted) or is_unreadable):
                return None
            if verdict.owner == "proposed":
                kind: ItemKind = "thread" if history.is_thread else "agent"
                return Item(kind, address, why=verdict.doubt, state="proposed")

        # A LangGraph thread keeps the labels of all its runs. After a run with plan=free and then
        # one with plan=pro it has both, but `plan=free` must not erase a customer who has upgraded.
        if history.has_newer_value(wanted):
            return None
        if not history.is_thread:
            # For example, the application's own agent `account-u1` with the attribute user_id=u1.
            why = "it is not a thread, but its attributes match"
            return Item("agent", address, why=why, state="proposed")
        if history.is_latest_value_unknown(wanted):
            # For example, it has had plan=free and plan=pro, and its checkpoints were erased.
            why = "it has had several values of that metadata, and the latest is unknown"
            return Item("thread", address, why=why, state="proposed")
        return Item("thread", address, state="selected")

    async def is_tenant_unknown(self, agent_id: str) -> bool:
        """Return whether a thread has the filter's user, but perhaps in another tenant."""
        return agent_id not in self._listed and (await self.verdict_on(agent_id)).is_tenant_unknown

    def _had_framework(self, history: ThreadHistory) -> bool:
        """Return whether the filter's framework ever wrote a thread. True if it names none."""
        framework = self._filter.framework
        return not framework or framework in history.values.get(FRAMEWORK, ())

    # -- Whose a thread is -------------------------------------------------------------------------

    async def history_of(self, agent_id: str) -> ThreadHistory:
        """Return what can still be read about an agent's users and labels."""
        if agent_id not in self._histories:
            if len(self._histories) == self._histories_max:
                self._histories.clear()
            conditions = Labels.of([identifying_conditions(self._filter)])
            names = [*dict(conditions.indexed_pairs()), *self._customer.named_tenants]
            self._histories[agent_id] = await ThreadHistory.read(self._client, agent_id, names)
        return self._histories[agent_id]

    async def verdict_on(self, agent_id: str) -> Verdict:
        """Return whether a thread is the customer's, whatever else the filter asks for."""
        return decide(self._customer, await self.history_of(agent_id))

    def clear_histories(self) -> None:
        """Free the histories that were read so far. They are read again if they are needed."""
        self._histories.clear()

    async def is_selected_by_user(self, agent_id: str) -> bool:
        """Return whether the filter has a name that identifies a thread's users.

        `expire` spares a shared thread only then: `plan=free` is a rule for all of its users.
        """
        history = await self.history_of(agent_id)
        return any(name in self._filter.metadata for name in user_names(history.values))

    async def users_of(self, agent_id: str) -> list[User]:
        """Return every user that a thread has had, as far as its history is readable."""
        history = await self.history_of(agent_id)
        return users_in(history.values)

    async def describe_owner(self, agent_id: str) -> str:
        """Say whose a thread is, for the operator who has to decide about it.

        With a tenant in the filter, another tenant is named too. `user_id=7` alone would look like
        the customer's own thread, and `user_id=7 with tenant=globex` does not.
        """
        users = describe_users(await self.users_of(agent_id))
        others = (await self.verdict_on(agent_id)).others
        if tenants := [other for other in others if other.name in self._customer.named_tenants]:
            return f"{users} with {describe_users(tenants)}"
        return users

    async def why_shared(self, agent_id: str, forks: Iterable[str]) -> str:
        """Explain who else would lose data if a thread were erased. Empty if nobody would.

        A fork reads its parent's history, and so loses it too. The thread and its forks are
        therefore judged together: u1's thread is shared if u2 has continued a fork of it.
        """
        values = (await self.history_of(agent_id)).values
        if people := self._describe_several_people(values):
            return f"it is shared: {people}"
        for fork in forks:
            values = merge_values([values, (await self.history_of(fork)).values])
            if people := self._describe_several_people(values):
                return f"its fork {Address(fork).name} is shared: {people}"
        return ""

    def _describe_several_people(self, values: PastValues) -> str:
        """Describe the people in a thread's past metadata. Empty if there is at most one."""
        # Two values of one name are two people, as with user_id=u1 and later user_id=u2. If the
        # filter names no user, its own names stand for the customer: `account=7` makes a thread
        # shared that has also had account=8. User 7 of team a is not user 7 of team b either.
        identifying_names = [*identifying_conditions(self._filter), *self._customer.named_tenants]
        for name in [*user_names(values), *identifying_names]:
            ids = sorted(value for value in values.get(name, ()) if value)
            if len(ids) > 1:
                return f"{name} has been {_first_few(ids)}"

        # Different ids under different names, such as user_id=42 and langfuse_user_id=ada, may be
        # one person or two. Only the operator knows, and says "one" by putting both in the filter.
        users = users_in(values)
        user_ids = {user.id for user in users}
        ids_in_filter = map(attribute_value, self._filter.metadata.values())
        if len(user_ids) > 1 and not user_ids.issubset(ids_in_filter):
            return f"it has had {describe_users(users)}"
        return ""


async def is_user(client: AsyncStatehouse, user_id: str) -> bool:
    """Return whether an agent has ever had a user with this id."""
    if not user_id.strip():
        return False
    ids = [attribute_value(user_id)]
    where = dict.fromkeys(user_metadata(), ids)
    return bool(await client.tooling.attribute_history(where, users=ids, limit=1))


def describe_users(users: Sequence[User]) -> str:
    """Name the first few users, as in `user_id=u1 and user_id=u2`."""
    if not users:
        return "no user"
    return _first_few([user.condition for user in users])


def _first_few(names: list[str]) -> str:
    return first_names(names, USERS_SHOWN_MAX, " and ")


def _has_metadata(key: str) -> bool:
    """Return whether a key is one of those in which a thread stores its metadata."""
    return key.startswith((LABELS, CHECKPOINTS)) or f"/{LARGE_METADATA}/" in key
