"""Finds the threads that a filter selects, and says who else they belong to."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from statehouse._forget.model import Address, Item, Kind, Request
from statehouse._forget.thread_history import ThreadHistory, Values, union, user_names, users_in
from statehouse.config import user_metadata
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.tagging import (
    FRAMEWORK,
    LABELS,
    OVERFLOW,
    USER_ATTRIBUTE,
    Labels,
    attribute_value,
)
from statehouse.conversations.threads import find_threads
from statehouse.conversations.users import User
from statehouse.integrations.langgraph.layout import CHECKPOINTS, LARGE_METADATA

_SEARCHED_CHARS_MAX: Final = 250


@dataclass(slots=True)
class Threads:
    """One reading of the threads of a request."""

    client: Client
    request: Request
    _histories: dict[str, ThreadHistory] = field(default_factory=dict)

    async def select(self, now: datetime) -> list[Item]:
        """Return the matches, deleted ones too. Those that are not certain are only proposed."""
        if not self.request.filter:
            return []
        # Only this decides the conditions on status and time.
        live = await resolved(find_threads(self.client, **self.request.filter.arguments(now)))
        listed = {thread.agent_id for thread in live}
        candidates = await self._candidates()
        examined = [await self._examine(x, is_listed=x in listed) for x in listed | candidates]
        return sorted(filter(None, examined), key=lambda item: item.address)

    async def _candidates(self) -> set[str]:
        """Return the agents that may ever have matched."""
        user = self.request.user
        labels = Labels.of([user]) if user else self._other_labels
        pairs = labels.indexed_pairs()
        where = {name: [value] for name, value in pairs[:1]}
        if user:
            where = {name: [*map(attribute_value, user.values())] for name in user_metadata()}
        query = self.client.attribute_history(where | {OVERFLOW: ["true"]})
        found, overflowed = set(), set()
        for agent in await resolved(query):
            if any(set(where[name]) & set(agent.values.get(name, ())) for name in where):
                found.add(agent.agent_id)
            else:
                overflowed.add(agent.agent_id)
        if user or overflowed or not pairs:
            _, value = (pairs or labels.pairs())[0]
            found |= await self._agents_with(value, overflowed if pairs else None)
        return found

    async def _agents_with(self, value: str, overflowed: set[str] | None) -> set[str]:
        """Search all history for the threads whose attributes do not show a value as expected.

        Either they have it under a name that only their writer knew as the user's, or only their
        keys have it. If it is indexed, the latter is possible only for those that `overflowed`.
        """
        texts = [f'["{USER_ATTRIBUTE}",', f',"{attribute_value(value)}"]']
        texts += [] if overflowed == set() else [value[:_SEARCHED_CHARS_MAX]]
        declared, stored = set(), set()
        async for page in each(self.client.find_text(texts, history=True, commits=False)):
            for match in page.matches:
                if match.place == "attributes" and {0, 1}.issubset(match.texts):
                    declared.add(match.agent_id)
                elif match.place == "value" and 2 in match.texts and _has_labels(match.key):
                    stored.add(match.agent_id)
            stored.update(row.agent_id for row in page.unsearchable if _has_labels(row.key))
        return declared | (stored if overflowed is None else stored & overflowed)

    async def _examine(self, agent_id: str, *, is_listed: bool) -> Item | None:
        address, history = Address(agent_id), await self._history(agent_id)
        if not (is_listed or self._may_match(history.values)):
            is_unknown = history.is_partial and not users_in(history.values)
            if is_unknown and self.request.user and not self._needs_listing:
                why = "its metadata cannot be read, so its user is unknown"
                return Item("thread", address, why, state="proposed")
            return None
        wanted = self._other_labels
        if history.is_outdated(wanted) or not (is_listed or history.has(wanted)):
            return None
        if FRAMEWORK not in history.values:
            why = "it is not a thread, but its attributes match"
        elif history.is_ambiguous(wanted):
            why = "it has had several values of that metadata, and the latest is unknown"
        else:
            return Item("thread", address)
        kind: Kind = "thread" if FRAMEWORK in history.values else "agent"
        return Item(kind, address, why, state="proposed")

    @property
    def _other_labels(self) -> Labels:
        """The filter's tags, and its metadata except the user."""
        metadata = self.request.filter.metadata.items() - self.request.user.items()
        return Labels.of([dict(sorted(metadata))], self.request.filter.tag)

    @property
    def _needs_listing(self) -> bool:
        wanted = self.request.filter
        return bool(wanted.status or wanted.since or wanted.until)

    def _may_match(self, values: Values) -> bool:
        """Test the conditions that look at a thread's whole history."""
        ids = [user.id for user in users_in(values)]
        return (
            not self._needs_listing
            and self.request.filter.framework in ("", *values.get(FRAMEWORK, ()))
            and all({x, attribute_value(x)}.intersection(ids) for x in self.request.user.values())
        )

    async def users_of(self, address: Address) -> list[User]:
        """Return all users that a readable thread ever had."""
        return users_in(await self._values_of(address))

    async def _values_of(self, address: Address) -> Values:
        return (await self._history(address.agent_id)).values

    async def _history(self, agent_id: str) -> ThreadHistory:
        if agent_id not in self._histories:
            names = [name for name, _ in Labels.of([self.request.identity]).indexed_pairs()]
            self._histories[agent_id] = await ThreadHistory.read(self.client, agent_id, names)
        return self._histories[agent_id]

    async def sharing(self, address: Address, forks: Iterable[str]) -> str:
        """Say who else has a thread, or a fork that its erasure would break. Empty if nobody."""
        values: Values = {}
        for other in [address, *map(Address, forks)]:
            values = union([values, await self._values_of(other)])
            if people := self._several_people(values):
                subject = "it is" if other == address else f"its fork {other.name} is"
                return f"{subject} shared: {people}"
        return ""

    def _several_people(self, values: Values) -> str:
        for name in [*user_names(values), *self.request.identity]:
            if len(ids := sorted(filter(None, values.get(name, ())))) > 1:
                return f"{name} has been {' and '.join(ids[:3])}"
        # Only the operator can know that ids under different names are one person's.
        given = self.request.filter.metadata.values()
        users = users_in(values)
        ids = [*{user.id for user in users}]
        if ids[1:] and not {*given, *map(attribute_value, given)}.issuperset(ids):
            return f"it has had {' and '.join(user.condition for user in users[:3])}"
        return ""


def _has_labels(key: str) -> bool:
    return key.startswith((LABELS, CHECKPOINTS)) or f"/{LARGE_METADATA}/" in key
