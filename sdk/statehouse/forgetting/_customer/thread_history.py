"""Reads every user that a thread has had, and its latest labels, even if it was deleted.

A thread's *labels* are its metadata and tags. Its agent's attributes are an index of them, but are
not enough to decide an erasure. They may have overflowed, they lack long values, and those of a
LangGraph thread have the values of all its runs in no order. So this also reads the keys that store
the labels: a LangGraph thread's checkpoints, and the `LABELS` keys of any other thread.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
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
    Pair,
    attribute_value,
    grouped,
    merged_labels,
)
from statehouse.conversations._threads.generations import readable_versions
from statehouse.conversations.users import TENANT_NAMES, User, is_directory
from statehouse.integrations.langgraph._decoder.summary import past_labels, tenants_of_contexts
from statehouse.limits import ATTRIBUTE_NAME_BYTES_MAX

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
        of_clerks: The tenants that may be a clerk's, and not those of the thread's user.
        directories: The values of `workspace` that are working directories from a `context=`.
    """

    values: PastValues
    last_labels: Labels
    runs: Sequence[Labels] = ()
    accumulates_labels: bool = False
    has_overflowed: bool = False
    of_clerks: frozenset[Pair] = frozenset()
    directories: frozenset[Pair] = frozenset()

    @classmethod
    async def read(cls, client: AsyncStatehouse, agent_id: str, names: Iterable[str]) -> Self:
        """Read the history of every agent that has had an id.

        Args:
            client: The client.
            agent_id: The id.
            names: The attributes to put in `values`, besides the frameworks and users.
        """
        names = list(dict.fromkeys([*user_metadata(), *names]))
        valid = [name for name in names if len(name.encode()) <= ATTRIBUTE_NAME_BYTES_MAX]
        query = client.tooling.attribute_history(
            agent_id=agent_id, names=[FRAMEWORK, USER_ATTRIBUTE, UNINDEXED, *valid]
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

        checkpoints = []
        if "langgraph" in agent.values.get(FRAMEWORK, ()):
            checkpoints = await past_labels(client, agent_id)
        runs = [labels for labels, _ in checkpoints]
        sources += [_values_in(run, names) for run in runs]
        of_context, proven = tenants_of_contexts(checkpoints)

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
            of_clerks=frozenset(of_context - proven),
            directories=frozenset(pair for pair in of_context if is_directory(*pair)),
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

    def had(self, name: str) -> list[str]:
        """Return the `values` of a name. An empty one names nothing."""
        return [value for value in self.values.get(name, ()) if value]

    def may_be_clerks(self, tenant: Pair) -> bool:
        """Return whether a tenant may have come with a clerk. Only a checkpoint rules that out."""
        is_unknown = self.accumulates_labels and not self.runs
        return tenant in self.of_clerks or (is_unknown and tenant[0] in TENANT_NAMES)

    def has_labels(self, wanted: Labels) -> bool:
        """Return whether a listing shows the wanted labels, or did when the thread was deleted."""
        pairs = set(self.last_labels.pairs())
        for run in self.runs:
            pairs.update(self._without_deleted_labels(run).pairs())
        return pairs.issuperset(self._without_users(wanted).pairs())

    def has_newer_value(self, wanted: Labels) -> bool:
        """Return whether the latest run to set one of the wanted names gave it another value."""
        for name, wanted_values in self._without_users(wanted).metadata.items():
            latest_values = self._latest_values(name)
            if latest_values and latest_values != wanted_values:
                return True
        return False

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


def _values_in(labels: Labels, names: Container[str]) -> PastValues:
    """Return the values of some attributes, in the form that they have there."""
    return grouped((name, attribute_value(text)) for name, text in labels.pairs() if name in names)
