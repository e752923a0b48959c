"""Rebuilds a thread's attributes from its checkpoints, or copies them to another thread."""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Final

from statehouse import AsyncStatehouse, AsyncTransaction, Get, Scan
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import (
    FRAMEWORK,
    RECORDED,
    RECORDED_REQUESTS,
    STATUS,
    UNORDERED,
    USER_ATTRIBUTE,
    USER_FIELD,
    Labels,
    attribute_value,
    sort_key_of,
    user_attributes,
)
from statehouse.integrations._base.conflicts import retry_conflicts
from statehouse.integrations.langgraph._decoder import summary
from statehouse.integrations.langgraph._format.labels import thread_metadata
from statehouse.integrations.langgraph._format.layout import (
    CHECKPOINTS,
    CONTEXT_USERS,
    RUN_TAGS,
    STOPPED,
    UUID_USERS,
    GraphKeys,
    time_of_id,
)
from statehouse.integrations.langgraph._saver.loading.listing import metadata_of
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.tagging import NAME, Tag
from statehouse.limits import ATTRIBUTES_MAX, TRANSACTION_ATTRIBUTE_UPDATES_MAX

_USERS_PER_COPY: Final = ATTRIBUTES_MAX // 2
_COPIES_PER_COMMIT: Final = (TRANSACTION_ATTRIBUTE_UPDATES_MAX - 1) // 2

_Copy = tuple[str, tuple[str, ...]]
"""The name of an attribute, and some users that it had."""


async def retag(
    client: AsyncStatehouse,
    codec: Codec,
    begin: Callable[[], AsyncTransaction],
    thread: str,
    *,
    keep_users: bool = True,
) -> None:
    """Replace the attributes. A thread without checkpoints loses them, and is no longer listed.

    Any other keeps its users, since its state still has the messages of pruned checkpoints. Without
    `keep_users`, it does so only if it has a user field, or no checkpoint names a user. The history
    always has them all.
    """

    async def attempt() -> None:
        tx = begin()
        records, marker = await tx.read(Scan(thread, CHECKPOINTS), Get(thread, STOPPED))
        attributes = await client.get_attributes(thread)
        if records:
            source = Source(client, thread, marker.served_at)
            new, sort_key = await _attributes(source, codec, records, attributes, keep_users)
            tx.set_attributes(thread, new, sort_key=sort_key)
        elif NAME in attributes.get(FRAMEWORK, ()):
            tx.set_attributes(thread, {FRAMEWORK: []})
        else:
            tx.abort()
            return  # Any other attributes are the application's.
        await tx.commit()

    await retry_conflicts(client, attempt)


async def tags_of_copy(
    client: AsyncStatehouse, source: str, target: str, checkpoints: list[str], *, at: int
) -> list[Tag]:
    """Return what gives a copy the attributes and the past users of its source, one per commit.

    `checkpoints` are the keys that the source had at the commit `at`.
    """
    attributes = await client.get_attributes(source, at=at)
    attributes.pop(RECORDED_REQUESTS, None)  # Those are not copied.
    past_users = await _past_users(client, source, attributes)
    times = [time_of_id(GraphKeys.of_checkpoint(source, key)[1]) for key in checkpoints]

    def tag(users: list[_Copy], tx: AsyncTransaction) -> None:
        _add_to_history(tx, target, users)
        tx.set_attributes(target, attributes, sort_key=_last_activity(times))

    starts = range(0, max(len(past_users), 1), _COPIES_PER_COMMIT)
    return [partial(tag, past_users[start : start + _COPIES_PER_COMMIT]) for start in starts]


def _add_to_history(tx: AsyncTransaction, thread: str, past_users: list[_Copy]) -> None:
    """Write versions of the attributes with these users, for the same commit to replace."""
    for name, users in past_users:
        tx.set_attributes(thread, {FRAMEWORK: NAME, USER_ATTRIBUTE: name, name: users})
        tx.set_attributes(thread, {FRAMEWORK: []})


def _last_activity(times: list[datetime | None]) -> int | None:
    """Return the sort key of a thread whose checkpoints have these times."""
    return max(map(sort_key_of, filter(None, times)), default=None)


async def _past_users(
    client: AsyncStatehouse, thread: str, attributes: dict[str, list[str]]
) -> list[_Copy]:
    """Return the users that the history has, and these attributes lack."""
    declared = await client.tooling.attribute_history(agent_id=thread, names=[USER_ATTRIBUTE])
    names = user_attributes(declared[0].values if declared else {})
    history = await client.tooling.attribute_history(agent_id=thread, names=names)
    past: list[Mapping[str, Sequence[str]]] = [agent.values for agent in history]
    # The attributes may lack a user, if the writer did not know that the name identifies one.
    past += [labels.metadata for labels, _ in await summary.past_labels(client, thread)]
    copies = []
    for name in names:
        users = {attribute_value(user) for values in past for user in values.get(name, ()) if user}
        lost = tuple(sorted(users.difference(attributes.get(name, ()))))
        starts = range(0, len(lost), _USERS_PER_COPY)
        copies += [(name, lost[start : start + _USERS_PER_COPY]) for start in starts]
    return copies


async def _attributes(
    source: Source,
    codec: Codec,
    records: list[Any],
    attributes: dict[str, list[str]],
    keep_users: bool,
) -> tuple[dict[str, list[str]], int | None]:
    """Return a thread's new attributes and sort key."""
    client: Any = source.client
    metadata, tags, times = [], [], []
    for record in records:
        graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, record.key)
        metadata.append(thread_metadata(graph.ns, await metadata_of(client, codec, graph, record)))
        metadata += [record.value.get(name, {}) for name in (UUID_USERS, CONTEXT_USERS)]
        tags += record.value.get(RUN_TAGS, ())
        times.append(time_of_id(checkpoint_id))
    own = {FRAMEWORK: [NAME]} | ({} if all(times) else {UNORDERED: ["true"]})
    if status := await summary.status(source):
        own[STATUS] = [status]
    if RECORDED_REQUESTS in attributes:  # Deleted records are still in the history.
        own[RECORDED_REQUESTS] = [RECORDED]
    # Users that came from the state are not in the checkpoints' metadata, so they always stay.
    if USER_FIELD in attributes:
        own[USER_FIELD] = attributes[USER_FIELD]
    if keep_users or USER_FIELD in attributes or not Labels.of(metadata).users:
        names = user_attributes(attributes)
        users = Labels.of_attributes({name: attributes.get(name, []) for name in names}).metadata
        metadata[:0] = [{name: user} for name in users for user in users[name]]
    labels = Labels.of(metadata, tags).attributes()
    # The writer may have had another setting for the names of the user.
    if declared := [*attributes.get(USER_ATTRIBUTE, ()), *labels.get(USER_ATTRIBUTE, ())]:
        labels[USER_ATTRIBUTE] = declared
    return own | labels, _last_activity(times)
