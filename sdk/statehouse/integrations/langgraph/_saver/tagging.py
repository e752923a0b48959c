"""Keeps the attributes of a thread up to date, in the commits of its checkpoints and tasks.

Listings rely on three invariants:

- The attributes have the indexed metadata, the tags and the users of every checkpoint, or have
  overflowed. The exception is the `SUBAGENT_METADATA` of a subgraph. A run's users are stored with
  its first commit, which may be a task's: LangGraph sends that and the checkpoint concurrently.
- No checkpoint's id is more than `SORT_KEY_LAG_US_MAX` later than the sort key, unless the thread
  is `UNORDERED`. The lag lets quick steps leave the attributes alone.
- If a task of the outer graph's latest checkpoint failed or was interrupted, `status` says so.
  An `update_state` leaves it alone, because the thread may still stand before that task.

The attributes may claim more than is true, because listings check the threads that they select.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse.conversations._decoding.tagging import (
    FRAMEWORK,
    STATUS,
    UNORDERED,
    USER_ATTRIBUTE,
    Labels,
    attribute_value,
    sort_key_of,
)
from statehouse.integrations.langgraph._format.labels import thread_metadata
from statehouse.integrations.langgraph._format.layout import (
    CONTEXT_USER_ID,
    ERROR,
    INTERRUPT,
    STOPPED,
    GraphKeys,
    is_stop_key,
    stop_of,
    time_of_id,
)
from statehouse.integrations.langgraph._format.user_field import (
    UserField,
    state_user_name,
    user_id_of,
)
from statehouse.integrations.langgraph._runtime.fences import RunUsers

_logger = logging.getLogger("statehouse")

NAME: Final = "langgraph"
SORT_KEY_LAG_US_MAX: Final = 10_000

_REMEMBERED_MAX: Final = 10_000
_UPDATE: Final = "update"
"""The source of the checkpoint of an `update_state`."""

Tag = Callable[[AsyncTransaction], None]
"""Adds the update of the attributes to a transaction."""


def no_tag(tx: AsyncTransaction) -> None:
    """The `Tag` of a commit that leaves the attributes alone."""


def labels_of(graph: GraphKeys, config: Mapping[str, Any], metadata: Mapping[str, Any]) -> Labels:
    """Return the labels of a checkpoint. A subgraph's tags include LangGraph's own."""
    tags = () if graph.ns else config.get("tags") or ()
    return Labels.of([thread_metadata(graph.ns, metadata)], tags)


def _declaration(users: RunUsers | None, added: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Return what a run adds to a thread to say that its first user came from a context."""
    if users is None or not users.are_first:
        return {}
    return {USER_ATTRIBUTE: [*added.get(USER_ATTRIBUTE, ()), CONTEXT_USER_ID]}


def _visitors(users: RunUsers | None) -> dict[str, list[str]]:
    """Return the attribute to set for a run's visitors. The history keeps the earlier ones.

    If they were added instead, enough clerks would push the owner out of the attributes.
    """
    if users is None or not users.visitors:
        return {}
    return {CONTEXT_USER_ID: [attribute_value(user_id) for user_id in users.visitors.values()]}


@dataclass(frozen=True, slots=True)
class _Tagged:
    """What a run has last stored in the attributes, and its graph's latest checkpoint."""

    checkpoint_id: str
    attributes: dict[str, list[str]]
    sort_key: int


class Tagger:
    """Decides which commits of one saver update the attributes.

    An import knows a thread's `last_activity` in advance. The first commit then stores the final
    sort key, and the node need not move the thread in its indexes for every step.
    """

    def __init__(
        self, user_field: UserField | None = None, last_activity: datetime | None = None
    ) -> None:
        self._last_activity = last_activity
        self._user_field = user_field
        self._has_warned_of_field = False
        self._tagged: dict[GraphKeys, _Tagged] = {}
        self._stopped: set[str] = set()
        """Threads whose status the next checkpoint may have to clear."""

    def start_run(self, graph: GraphKeys, pending_writes: Iterable[Any], source: Any) -> None:
        """Note that a graph's checkpoint was read, as every run does first."""
        self._tagged.pop(graph, None)
        has_stop = any(write[1] in (ERROR, INTERRUPT) for write in pending_writes)
        if not graph.ns and (has_stop or source == _UPDATE):
            self._note_stop(graph.thread)

    def user_in(self, channel_values: Mapping[str, Any]) -> str | None:
        """Return the id that the user field has in a checkpoint's values or a task's writes."""
        if self._user_field is None:
            return None
        value = self._user_field.value_in(channel_values.get(self._user_field.channel))
        user_id = user_id_of(value)
        is_empty = value is None or isinstance(value, str)
        if user_id is None and not is_empty and not self._has_warned_of_field:
            # Raising would lose the checkpoint, and stop the customer's conversation.
            self._has_warned_of_field = True
            _logger.warning(
                "the user field %r has a value of type %s, so its thread gets no user from it."
                " Name a field that has a string, an integer or a UUID, such as 'customer.id'."
                " This is logged once",
                self._user_field.path,
                type(value).__name__,
            )
        return user_id

    async def for_checkpoint(
        self,
        client: AsyncStatehouse,
        graph: GraphKeys,
        checkpoint_id: str,
        parent_id: str | None,
        labels: Labels,
        *,
        is_parent_latest: bool,
        state_user: str | None = None,
        users: RunUsers | None = None,
    ) -> Tag:
        """Return the update for one attempt to commit a checkpoint.

        `is_parent_latest` means that the commit fails if the graph has changed since the parent.
        `state_user` is the id that the user field has in this checkpoint. `users` are its run's.
        """
        if self._user_field is not None and state_user is not None:
            attributes = self._user_field.attributes_for(state_user, labels=labels)
        else:
            attributes = labels.attributes()
        attributes |= _declaration(users, attributes)
        time = time_of_id(checkpoint_id)
        sort_key = sort_key_of(max(time, self._last_activity or time)) if time else None
        is_unknown = parent_id is not None and not is_parent_latest
        may_clear = not graph.ns and _UPDATE not in labels.metadata.get("source", ())
        may_have_status = may_clear and (is_unknown or graph.thread in self._stopped)
        last = self._tagged.get(graph) if is_parent_latest else None
        if (
            last is not None
            and (last.checkpoint_id, last.attributes) == (parent_id, attributes)
            and sort_key is not None
            and sort_key <= last.sort_key + SORT_KEY_LAG_US_MAX
            and not may_have_status
        ):
            self._tagged[graph] = _Tagged(checkpoint_id, attributes, last.sort_key)
            return no_tag
        if len(self._tagged) >= _REMEMBERED_MAX:
            self._tagged.clear()
        self._tagged[graph] = _Tagged(checkpoint_id, attributes, sort_key or 0)
        own = {FRAMEWORK: [NAME]} | ({} if time else {UNORDERED: ["true"]}) | _visitors(users)
        cleared_at = await self._resumed_at(client, graph, checkpoint_id) if may_have_status else 0

        def tag(tx: AsyncTransaction) -> None:
            if cleared_at:
                tx.require(graph.thread, STOPPED, unchanged_since=cleared_at)
            status: dict[str, list[str]] = {STATUS: []} if cleared_at else {}
            tx.update_attributes(graph.thread, set=own | status, add=attributes, sort_key=sort_key)

        return tag

    def for_task(
        self,
        graph: GraphKeys,
        channels: set[str],
        time: datetime | None = None,
        *,
        state_user: str | None = None,
        unstored: Labels | None = None,
        users: RunUsers | None = None,
    ) -> Tag:
        """Return the update for a task's writes. Parallel tasks add to the status in any order.

        `state_user` is the id that the task wrote to the user field. It counts at once, because no
        checkpoint gets it while a parallel task is interrupted or has failed.

        `unstored` and `users` are the run's, if no checkpoint is known to have stored its users.
        The first one may still fail, and `forget` must find these writes all the same.
        """
        added = unstored.attributes() if unstored and unstored.users else {}
        if self._user_field is not None and state_user:
            is_stored = unstored is None and self._has_user(graph, state_user)
            if not is_stored:
                added = self._user_field.attributes_for(state_user, labels=unstored)
        status = None if graph.ns else stop_of(channels)
        if status is not None:
            added[STATUS] = [status]
            self._note_stop(graph.thread)
        added |= _declaration(users, added)
        visitors = _visitors(users)
        if not (added or visitors):
            return no_tag
        sort_key = sort_key_of(time) if time else None

        def tag(tx: AsyncTransaction) -> None:
            if status is not None:
                tx.write(graph.thread, STOPPED, None)
            own = {FRAMEWORK: [NAME]} | visitors
            tx.update_attributes(graph.thread, set=own, add=added, sort_key=sort_key)

        return tag

    def _has_user(self, graph: GraphKeys, user_id: str) -> bool:
        """Return whether the current run's last checkpoint gave a thread this user."""
        last = self._tagged.get(graph)
        return last is not None and user_id in last.attributes.get(state_user_name(), ())

    async def _resumed_at(
        self, client: AsyncStatehouse, graph: GraphKeys, checkpoint_id: str
    ) -> int:
        """Return a commit_ts at which the status was that of an older checkpoint, or else 0.

        LangGraph commits in the background, so a task's interrupt may precede its checkpoint.
        """
        self._stopped.discard(graph.thread)
        marker, writes = await client.read(
            Get(graph.thread, STOPPED),
            Scan(graph.thread, graph.all_writes, after=graph.writes(checkpoint_id)),
            preview_bytes=0,
        )
        if any(is_stop_key(row.key) for row in writes):
            self._note_stop(graph.thread)
            return 0
        return int(marker.served_at)

    def _note_stop(self, thread: str) -> None:
        if len(self._stopped) >= _REMEMBERED_MAX:
            self._stopped.clear()
        self._stopped.add(thread)
