"""Reads every user that a thread has had, and its latest labels, even if it was deleted.

A thread's *labels* are its metadata and tags. Its agent's attributes are an index of them, but are
not enough to decide an erasure. They may have overflowed, they lack long values, and those of a
LangGraph thread have the values of all its runs in no order. So this also reads the keys that store
the labels: a LangGraph thread's checkpoints, and the `LABELS` keys of any other thread.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from statehouse import AsyncStatehouse
from statehouse.config import user_metadata
from statehouse.conversations._decoding.tagging import (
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
from statehouse.conversations._threads.generations import readable_versions
from statehouse.conversations.users import User
from statehouse.integrations.langgraph._decoder.summary import past_labels

PastValues = Mapping[str, Sequence[str]]
"""All values that a thread has ever had, by attribute name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadHistory:
    """What the readable history of one agent says about its users and labels.

    Attributes:
        values: Its past frameworks, users and values of the requested names. Long values are
            shortened, as they are in attributes.
        last_labels: Its labels now, or when it was deleted.
        runs: The labels of each of its LangGraph checkpoints, oldest first.
        accumulates_labels: Whether `last_labels` also has the values of earlier runs. That is so
            for LangGraph; in other frameworks a new value replaces the old one.
        has_overflowed: Whether some labels did not fit in the attributes, and so may be missing
            from `last_labels`.
    """

    values: PastValues
    last_labels: Labels
    runs: Sequence[Labels] = ()
    accumulates_labels: bool = False
    has_overflowed: bool = False

    @classmethod
    async def read(cls, client: AsyncStatehouse, agent_id: str, names: Iterable[str]) -> Self:
        """Read the history of every agent that has had an id.

        Args:
            client: The client.
            agent_id: The id.
            names: The attributes to put in `values`, besides the frameworks and users.
        """
        names = list(dict.fromkeys([*user_metadata(), *names]))
        query = client.tooling.attribute_history(
            agent_id=agent_id, names=[FRAMEWORK, USER_ATTRIBUTE, UNINDEXED, *names]
        )
        agents = await query
        if not agents:
            return cls(values={}, last_labels=Labels())
        (agent,) = agents
        sources: list[PastValues] = [agent.values]

        # The writer may have declared user names that this process does not know.
        writers_names = [name for name in user_names(agent.values) if name not in names]
        if writers_names:
            query = client.tooling.attribute_history(agent_id=agent_id, names=writers_names)
            for result in await query:
                sources.append(result.values)
            names += writers_names

        runs = []
        if "langgraph" in agent.values.get(FRAMEWORK, ()):
            runs = await past_labels(client, agent_id)
        for run in runs:
            sources.append(_values_in(run, names))

        label_versions = []
        if UNINDEXED in agent.values:
            label_versions = await readable_versions(client, agent_id, LABELS)
        latest_label_versions = {}
        for version in label_versions:
            sources.append(_values_in(merged_labels({}, [version]), names))
            if UNINDEXED in agent.last:
                latest_label_versions[version.key] = version

        # Another framework may have reused the id, and the old runs then say nothing about it.
        is_langgraph_now = "langgraph" in agent.last.get(FRAMEWORK, ())
        return cls(
            values=merge_values(sources),
            last_labels=merged_labels(agent.last, latest_label_versions.values()),
            runs=runs if is_langgraph_now else (),
            accumulates_labels=is_langgraph_now,
            has_overflowed=OVERFLOW in agent.last,
        )

    @property
    def is_thread(self) -> bool:
        """Whether a framework has ever written the agent as a thread."""
        return FRAMEWORK in self.values

    @property
    def is_langgraph_thread(self) -> bool:
        """Whether LangGraph has ever written the agent as a thread."""
        return "langgraph" in self.values.get(FRAMEWORK, ())

    @property
    def has_unreadable_run(self) -> bool:
        """Whether the metadata of a checkpoint cannot be read, as when it is encrypted."""
        return any(not run.metadata for run in self.runs)

    def has_labels(self, wanted: Labels) -> bool:
        """Return whether a listing shows the wanted labels, or did when the thread was deleted."""
        pairs = set(self.last_labels.pairs())
        for run in self.runs:
            pairs.update(self._without_deleted_labels(run).pairs())
        return pairs.issuperset(self._without_users(wanted).pairs())

    def names_never_had(self, wanted: Labels) -> list[str]:
        """Return the wanted metadata names of which the thread has never had any value."""
        all_labels = (self.last_labels, *self.runs)
        names = []
        for name in self._without_users(wanted).metadata:
            if not any(value for labels in all_labels for value in labels.metadata.get(name, ())):
                names.append(name)
        return names

    def has_newer_value(self, wanted: Labels) -> bool:
        """Return whether the latest run to set one of the wanted names gave it another value."""
        for name, wanted_values in self._without_users(wanted).metadata.items():
            latest_values = self._latest_values(name)
            if latest_values and latest_values != wanted_values:
                return True
        return False

    def values_instead_of(self, wanted: Labels) -> list[tuple[str, str]]:
        """Return the metadata in which the thread has always differed from `wanted`, users aside.

        If `tenant=acme` is wanted, a thread of globex gives `[("tenant", "globex")]`. A thread that
        has no tenant gives nothing, and so does one that has had both tenants.
        """
        pairs = []
        for name, (wanted_value,) in self._without_users(wanted).metadata.items():
            values: set[str] = set()
            for labels in (self.last_labels, *self.runs):
                values.update(labels.metadata.get(name, ()))
            if wanted_value not in values:
                pairs += [(name, value) for value in sorted(values) if value]
        return pairs

    def is_latest_value_unknown(self, wanted: Labels) -> bool:
        """Return whether a wanted name has several values, and no run says which is the latest."""
        if not self.accumulates_labels:
            return False
        for name in self._without_users(wanted).metadata:
            has_several_values = len(self.last_labels.metadata.get(name, ())) > 1
            if has_several_values and not self._latest_values(name):
                return True
        return False

    def _latest_values(self, name: str) -> tuple[str, ...]:
        """Return what the latest run that set a name set it to. Empty if no readable run did."""
        for run in reversed(self.runs):
            if values := self._without_deleted_labels(run).metadata.get(name):
                return values
        return ()

    def _without_deleted_labels(self, run: Labels) -> Labels:
        """Return a run's labels, except those that the thread has lost since.

        The history still has the checkpoints of deleted runs. A label that belongs in the
        attributes but is not there shows that its run was deleted: if a thread with plan=free is
        deleted and its id is reused without a plan, `plan=free` must not select the new thread.
        After an overflow a missing label proves nothing, so all are kept.
        """
        deleted = set(run.indexed_pairs()).difference(self.last_labels.pairs())
        if self.has_overflowed or not deleted:
            return run
        remaining = [pair for pair in run.pairs() if pair not in deleted]
        return Labels.of_attributes(grouped(remaining))

    def _without_users(self, wanted: Labels) -> Labels:
        """Return the wanted labels, except those that name a past user of this thread.

        A user matches even if a later run had another. This process takes `customer=ada` for
        ordinary metadata, but it names a user if the thread's writer declared `customer` so.
        """
        users = users_in(self.values)
        metadata = {}
        for name, values in wanted.metadata.items():
            (value,) = values  # A filter has one value for each name.
            if User(name, attribute_value(value)) not in users:
                metadata[name] = values
        return Labels(metadata, wanted.tags)


def user_names(values: PastValues) -> list[str]:
    """Return the metadata names that identify a thread's users, to this process or to a writer."""
    return list(dict.fromkeys([*user_metadata(), *values.get(USER_ATTRIBUTE, ())]))


def users_in(values: PastValues) -> list[User]:
    """Return the users under all of `user_names`. An empty id names nobody."""
    users = []
    for name in user_names(values):
        for user_id in values.get(name, ()):
            if user_id:
                users.append(User(name, user_id))
    return users


def merge_values(sources: Iterable[PastValues]) -> PastValues:
    """Return the distinct values of each name, in the order in which they first occur."""
    merged: dict[str, list[str]] = {}
    for source in sources:
        for name, values in source.items():
            merged.setdefault(name, []).extend(values)
    return {name: list(dict.fromkeys(values)) for name, values in merged.items()}


def _values_in(labels: Labels, names: Iterable[str]) -> PastValues:
    """Return the values of some names, in the form that they have in attributes."""
    values = {}
    for name in names:
        if name in labels.metadata:
            values[name] = [attribute_value(value) for value in labels.metadata[name]]
    return values
