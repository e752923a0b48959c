"""Reads whose a thread ever was, and its latest labels, even if it was deleted.

The attributes are not enough. They may have overflowed, they lack long values, and those of a
LangGraph thread have the values of all its runs, in no order. So this reads its keys too.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from statehouse.config import user_metadata
from statehouse.conversations.clients import Client, resolved
from statehouse.conversations.generations import readable_versions
from statehouse.conversations.tagging import (
    FRAMEWORK,
    LABELS,
    OVERFLOW,
    UNINDEXED,
    USER_ATTRIBUTE,
    Labels,
    attribute_value,
    grouped,
    merged_labels,
)
from statehouse.conversations.users import User
from statehouse.integrations.langgraph.decoder.summary import past_labels

Values = Mapping[str, Sequence[str]]
"""All values that a thread ever had, by name."""


@dataclass(frozen=True, slots=True)
class ThreadHistory:
    """What the readable history of one agent says.

    Attributes:
        values: All its frameworks, users, and values of the requested names, as in attributes.
        last: Its labels now, or when it was deleted.
        runs: The labels of its LangGraph checkpoints, oldest first.
        accumulates: Whether `last` has the values of earlier runs too.
        has_overflowed: Whether `last` may lack any pair.
    """

    values: Values
    last: Labels
    runs: Sequence[Labels]
    accumulates: bool
    has_overflowed: bool

    @classmethod
    async def read(cls, client: Client, agent_id: str, names: Iterable[str]) -> Self:
        """Read all generations of an agent. `names` are further attributes to put in `values`."""
        names = list(dict.fromkeys([*user_metadata(), *names]))
        own = [FRAMEWORK, USER_ATTRIBUTE, UNINDEXED]
        found = await resolved(client.attribute_history(agent_id=agent_id, names=own + names))
        if not found:
            return cls({}, Labels(), (), accumulates=False, has_overflowed=False)
        values, attributes = [found[0].values], found[0].last
        # The writer may know other names for the user than this process does.
        if declared := [name for name in user_names(values[0]) if name not in names]:
            query = client.attribute_history(agent_id=agent_id, names=declared)
            values += [agent.values for agent in await resolved(query)]
        is_langgraph = "langgraph" in values[0].get(FRAMEWORK, ())
        runs = await past_labels(client, agent_id) if is_langgraph else []
        rows = await readable_versions(client, agent_id, LABELS) if UNINDEXED in values[0] else []
        values += [
            {name: [attribute_value(value)]}
            for labels in (*runs, *(merged_labels({}, [row]) for row in rows))
            for name in (*names, *declared)
            for value in labels.metadata.get(name, ())
        ]
        current = {row.key: row for row in rows if UNINDEXED in attributes}
        last = merged_labels(attributes, current.values())
        accumulates = "langgraph" in attributes.get(FRAMEWORK, ())
        return cls(
            union(values), last, runs if accumulates else (), accumulates, OVERFLOW in attributes
        )

    @property
    def is_partial(self) -> bool:
        """Whether the metadata of a checkpoint cannot be read, as when it is encrypted."""
        return any(not run.metadata for run in self.runs)

    def has(self, wanted: Labels) -> bool:
        """Return whether it has some labels, as a listing would show them. Past users count."""
        pairs = {
            *self.last.pairs(),
            *(pair for run in self.runs for pair in self._kept(run).pairs()),
        }
        return pairs.issuperset(self._except_users(wanted).pairs())

    def is_outdated(self, wanted: Labels) -> bool:
        """Return whether a later run gave another value to any of this metadata."""
        metadata = self._except_users(wanted).metadata
        return any(self._latest(name) not in ((), metadata[name]) for name in metadata)

    def is_ambiguous(self, wanted: Labels) -> bool:
        """Return whether a name has several values, and no checkpoint says which is the latest."""
        return self.accumulates and any(
            len(self.last.metadata.get(name, ())) > 1 and not self._latest(name)
            for name in self._except_users(wanted).metadata
        )

    def _latest(self, name: str) -> tuple[str, ...]:
        given = (self._kept(run).metadata.get(name) for run in reversed(self.runs))
        return next(filter(None, given), ())

    def _kept(self, run: Labels) -> Labels:
        """Leave out what the attributes have lost, because that run was deleted."""
        lost = set(run.indexed_pairs()).difference(self.last.pairs())
        if self.has_overflowed or not lost:
            return run
        return Labels.of_attributes(grouped(pair for pair in run.pairs() if pair not in lost))

    def _except_users(self, wanted: Labels) -> Labels:
        users = users_in(self.values)
        metadata = {
            name: values
            for name, values in wanted.metadata.items()
            if User(name, attribute_value(values[0])) not in users
        }
        return Labels(metadata, wanted.tags)


def user_names(values: Values) -> list[str]:
    """Return the names that identify a thread's users, to this process or to a writer."""
    return list(dict.fromkeys([*user_metadata(), *values.get(USER_ATTRIBUTE, ())]))


def users_in(values: Values) -> list[User]:
    """Return the ids under all those names."""
    return [User(name, x) for name in user_names(values) for x in values.get(name, ()) if x]


def union(histories: Iterable[Values]) -> Values:
    """Merge values, and keep their order."""
    values: dict[str, dict[str, None]] = {}
    for history in histories:
        for name, items in history.items():
            values.setdefault(name, {}).update(dict.fromkeys(items))
    return {name: list(items) for name, items in values.items()}
