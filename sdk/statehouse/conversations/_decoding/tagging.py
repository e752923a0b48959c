"""Stores what a thread can be found by in the attributes of its agent.

A thread's *labels* are the application's scalar metadata and its tags. The node indexes attributes,
so an integration copies the labels there, with the framework and the status. For example, a waiting
thread with the metadata {"user_id": "u7", "status": "gold"} and the tag "vip" has the attributes

    framework=chat  status=waiting  user_id=u7  metadata.status=gold  tag=vip

The agent's sort key is the time of the thread's last activity.

The index may select too many threads, but never too few. Not every label can be an attribute, so
there are two exceptions, and readers know both:

- Some labels are never indexed (see `_is_indexed`). Writers and readers apply the same rule, so a
  filter on such a label reads the threads instead of using the index.
- An agent has room for a limited number of attributes. A thread with more labels is marked
  `OVERFLOW`, and every filter reads it.

The complete labels are in the framework's own records. For a framework that stores none,
`tag_thread` writes them to the `LABELS` keys. See docs/design/integrations.md#listings.
"""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, Literal, Self, get_args

from statehouse._values.names import RESERVED, fit_name
from statehouse.config import DEFAULT_USER_METADATA, user_metadata
from statehouse.conversations.credentials import REDACTED, is_credential
from statehouse.conversations.users import User, users_of
from statehouse.errors import InvalidRequestError
from statehouse.limits import ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse, AsyncTransaction, StateResult, Transaction
    from statehouse.models import FoundAgent

ThreadStatus = Literal["waiting", "failed"]
Pair = tuple[str, str]
"""The name of an attribute, and one of its values."""

# The attributes that Statehouse itself gives a thread. A marker has the value "true" or is absent.

FRAMEWORK: Final = "framework"
"""The integration that writes the thread. An agent with this attribute is a thread."""
STATUS: Final = "status"
"""A `ThreadStatus`, if the thread has one."""
TAG: Final = "tag"
"""The application's tags."""
USER_ATTRIBUTE: Final = "user_attribute"
"""The names of further attributes that identify the thread's user, besides the default ones.

The node protects a thread's users, and does not have the application's settings.
"""
USER_FIELD: Final = "user_field"
"""The fields of a LangGraph thread's state from which it has got a user."""
OVERFLOW: Final = "overflow"
"""Marks a thread that has a pair which did not fit. It may then match any filter."""
UNINDEXED: Final = "unindexed"
"""Marks a thread whose `LABELS` keys may have metadata or tags that its attributes lack."""
UNINDEXED_TAGS: Final = "unindexed_tags"
"""Marks a thread whose attributes lack some of the tags that were given last."""
UNORDERED: Final = "unordered"
"""Marks a thread whose sort key says nothing about the order in which its framework lists it."""
LAYOUT: Final = "statehouse_layout"
"""The version of the integration's layout, if it has had several."""
RECORDED_REQUESTS: Final = "statehouse_requests"
"""Has `RECORDED` in a thread that has recorded a request to a model. See also `recorded_for`."""
RECORDED: Final = "recorded"
"""Not "true": the node indexes past attributes by value, and every `forget` looks up that one."""

LABELS: Final = f"{RESERVED}labels"
"""The prefix of the keys with the metadata and tags of a thread that is marked `UNINDEXED`."""

CONDITIONS_MAX: Final = 6
"""The most labels that one query of the index names. Any others are checked afterwards."""

_OWN_NAMES: Final = frozenset(
    {FRAMEWORK, STATUS, TAG, USER_ATTRIBUTE, USER_FIELD, LAYOUT, RECORDED_REQUESTS}
    | {OVERFLOW, UNINDEXED, UNINDEXED_TAGS, UNORDERED}
)
_LABEL_PAIRS_MAX: Final = ATTRIBUTES_MAX - 6
"""Leaves room for the framework, the status and the markers that one thread can have at once."""
_ESCAPE_PREFIX: Final = "metadata."
"""Distinguishes the application's metadata from the attributes in `_OWN_NAMES`."""
_UNINDEXED_NAME: Final = re.compile(
    r"(.*_)?(run|request|trace|span|invocation|message|correlation)_id"
    r"|run_attempt|source|step|ls_integration|lc_tool_call_id"
)
"""Matches names whose values change with every run or step, or say nothing about a thread."""
_PAGE_MAX: Final = 1000
"""The most agents that one call of `find_agents` returns."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True)
class Labels:
    """The application's scalar metadata and tags, as text.

    Attributes:
        metadata: The distinct values of each name, in the order in which they were given.
        tags: The distinct tags, in the same order.
        is_partial: Whether it is known that there are more, for which the attributes had no room.
    """

    metadata: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tags: tuple[str, ...] = ()
    is_partial: bool = field(default=False, compare=False)

    @classmethod
    def of(cls, metadata: Iterable[Mapping[Any, Any]], tags: Iterable[Any] = ()) -> Self:
        """Collect the labels of one or more runs, given the metadata of each and all their tags.

        Values that are not scalars are left out.
        """
        pairs = []
        for run_metadata in metadata:
            for name, value in run_metadata.items():
                text = as_label(value)
                if isinstance(name, str) and text is not None:
                    pairs.append((name, text))
        values_by_name = grouped(dict.fromkeys(pairs))

        tag_texts = []
        for tag in tags:
            text = as_label(tag)
            if text is not None:
                tag_texts.append(text)
        return cls(
            metadata={name: tuple(values) for name, values in values_by_name.items()},
            tags=tuple(dict.fromkeys(tag_texts)),
        )

    @classmethod
    def of_attributes(cls, attributes: Mapping[str, Sequence[str]]) -> Self:
        """Return the labels in an agent's attributes."""
        metadata = {}
        for name, values in attributes.items():
            if name not in _OWN_NAMES:
                metadata[name.removeprefix(_ESCAPE_PREFIX)] = tuple(values)
        return cls(metadata=metadata, tags=tuple(attributes.get(TAG, ())))

    @property
    def users(self) -> tuple[User, ...]:
        """The thread's users; see `users_of`."""
        return users_of(self.metadata)

    def redacted(self) -> Self:
        """Return the labels for display, with `REDACTED` as the value of each credential."""
        metadata = dict(self.metadata)
        for name in self.metadata:
            if is_credential(name):
                metadata[name] = (REDACTED,)
        return type(self)(metadata=metadata, tags=self.tags)

    def names(self) -> list[str]:
        """Return the names in the metadata, beginning with those that identify a user."""
        user_names = [name for name in user_metadata() if name in self.metadata]
        other_names = [name for name in self.metadata if name not in user_names]
        return user_names + other_names

    def pairs(self) -> list[Pair]:
        """Return all labels in the form of attributes: users, other metadata, and then tags."""
        names, values = self.names(), self.metadata
        pairs = [(_attribute_name(name), value) for name in names for value in values[name]]
        return pairs + [(TAG, tag) for tag in self.tags]

    def indexed_pairs(self) -> list[Pair]:
        """Return the pairs that every thread with these labels has, unless it overflowed."""
        return [(name, value) for name, value in self.pairs() if _is_indexed(name, value)]

    def attributes(self) -> dict[str, list[str]]:
        """Return the attributes that store these labels, with `OVERFLOW` if some do not fit."""
        # Erasure must find a customer's threads. So users come first, where an overflow spares
        # them, and they are stored even if `_is_indexed` rejects them: a long id is shortened.
        declarations: list[Pair] = []
        users: list[Pair] = []
        for metadata_name in user_metadata():
            name = _attribute_name(metadata_name)
            for user_id in self.metadata.get(metadata_name, ()):
                if not user_id:
                    continue
                users.append((name, attribute_value(user_id)))
                if name not in DEFAULT_USER_METADATA:
                    declarations.append((USER_ATTRIBUTE, name))

        pairs = list(dict.fromkeys([*declarations, *users, *self.indexed_pairs()]))
        attributes = grouped(pairs[:_LABEL_PAIRS_MAX])
        if len(pairs) > _LABEL_PAIRS_MAX:
            attributes[OVERFLOW] = ["true"]
        return attributes

    def includes(self, other: Labels) -> bool:
        """Return whether these labels have all of the other's."""
        return set(other.pairs()).issubset(self.pairs())


def tag_thread(
    tx: Transaction | AsyncTransaction,
    agent_id: str,
    framework: str,
    *,
    metadata: Mapping[str, Any] | None = None,
    tags: Iterable[str] | None = None,
    status: ThreadStatus | None = None,
    last_activity: datetime | None = None,
) -> None:
    """Make `find_threads` list an agent. Call this in a transaction that writes the thread.

    It reads nothing and adds no conflicts.

    Args:
        tx: The transaction.
        agent_id: The thread's agent.
        framework: The integration's name, as in its `Decoder`.
        metadata: The application's metadata, such as `user_id`. It replaces the values of these
            names, and keeps the others. A value that is not a string, a number or a boolean
            removes its name, unless that identifies the user.
        tags: The application's tags, which replace the earlier ones. None keeps those.
        status: Whether the thread now waits for a human or has failed. None clears the status.
        last_activity: A timezone-aware time. Defaults to that of the commit.

    Raises:
        InvalidRequestError: The status is unknown. Nothing was added to the transaction.
    """
    check_status(status)
    metadata = metadata or {}
    sort_key = sort_key_of(last_activity) if last_activity else None
    replaces_tags = tags is not None
    labels = Labels.of([metadata], tags=tags or ())
    label_attributes = labels.attributes()

    # Setting an attribute to an empty list removes it.
    own_attributes: dict[str, list[str]] = {FRAMEWORK: [framework], STATUS: []}
    if status is not None:
        own_attributes[STATUS] = [status]

    # Another writer may have declared other names for the user, so these are added and not set.
    declarations = None
    if USER_ATTRIBUTE in label_attributes:
        declarations = {USER_ATTRIBUTE: label_attributes.pop(USER_ATTRIBUTE)}

    if replaces_tags:
        indexed_tags = label_attributes.setdefault(TAG, [])
        all_tags_are_indexed = set(labels.tags).issubset(indexed_tags)
        own_attributes[UNINDEXED_TAGS] = [] if all_tags_are_indexed else ["true"]

    all_labels_are_indexed = Labels.of_attributes(label_attributes).includes(labels)
    if not all_labels_are_indexed:
        own_attributes[UNINDEXED] = ["true"]
        _write_labels(tx, agent_id, labels, replaces_tags=replaces_tags)

    # One update removes a limited number of names, and the last one needs room for those that
    # `own_attributes` removes. Any excess is removed first, by updates of its own.
    outdated_names = _outdated_attribute_names(metadata, new_attributes=label_attributes)
    while len(outdated_names) > _LABEL_PAIRS_MAX:
        tx.update_attributes(agent_id, remove=outdated_names[:ATTRIBUTES_MAX], sort_key=sort_key)
        outdated_names = outdated_names[ATTRIBUTES_MAX:]
    tx.update_attributes(
        agent_id,
        set=own_attributes | label_attributes,
        add=declarations,
        remove=outdated_names,
        sort_key=sort_key,
    )


def _outdated_attribute_names(
    metadata: Mapping[str, Any], *, new_attributes: Mapping[str, Any]
) -> list[str]:
    """Return the attributes that may hold an old value of metadata whose new value is not stored.

    For example, after {"plan": "free"} and then {"plan": None}, `plan=free` must be removed.
    """
    user_names = user_metadata()
    outdated = []
    for metadata_name in metadata:
        # A thread never loses its user in this way: it still has that user's messages.
        if not isinstance(metadata_name, str) or metadata_name in user_names:
            continue
        name = _attribute_name(metadata_name)
        if name not in new_attributes and _is_indexed_name(name):
            outdated.append(name)
    return outdated


def _write_labels(
    tx: Transaction | AsyncTransaction, agent_id: str, labels: Labels, *, replaces_tags: bool
) -> None:
    """Write the labels of one call of `tag_thread` to a `LABELS` key."""
    metadata = {name: value for name, (value,) in labels.metadata.items()}
    tags = list(labels.tags) if replaces_tags else None
    # A writer does not read, so it cannot merge its labels into one key. Instead, each set of names
    # has a key. A call with the same names overwrites it, and `merged_labels` combines the keys.
    names = json.dumps([sorted(metadata), replaces_tags])
    digest = sha256(names.encode()).hexdigest()[:16]
    tx.write(agent_id, f"{LABELS}/{digest}", {"metadata": metadata, "tags": tags})


def merged_labels(attributes: Mapping[str, Sequence[str]], rows: Iterable[StateResult]) -> Labels:
    """Return all labels of a thread, given its attributes and the rows of its `LABELS` keys."""
    indexed = Labels.of_attributes(attributes)
    metadata: dict[str, tuple[str, ...]] = {}
    tags = indexed.tags
    for row in sorted(rows, key=lambda row: row.commit_ts):
        match row.value:  # A malformed record is ignored.
            case {"metadata": dict(stored_metadata), "tags": list() | None as stored_tags}:
                stored = Labels.of([stored_metadata], tags=stored_tags or ())
                metadata.update(stored.metadata)
                if stored_tags is not None and UNINDEXED_TAGS in attributes:
                    tags = stored.tags

    # A call whose labels were all indexed wrote no key, so an attribute is never older than a key,
    # and takes precedence. The exception is a long user id, which only the key has in full.
    for name, indexed_values in indexed.metadata.items():
        shortened_values = tuple(attribute_value(value) for value in metadata.get(name, ()))
        if indexed_values != shortened_values:
            metadata[name] = indexed_values
    return Labels(metadata=metadata, tags=tags)


def framework_in(attributes: Mapping[str, Sequence[str]]) -> str:
    """Return the framework that an agent's attributes name, or "" if it is not a thread."""
    frameworks = attributes.get(FRAMEWORK)
    return frameworks[0] if frameworks else ""


def attribute_value(user_id: str) -> str:
    """Return the form that a user's id has in attributes: itself, unless it must be shortened."""
    return fit_name(user_id, ATTRIBUTE_VALUE_BYTES_MAX)


def recorded_for(caller: str) -> str:
    """Return the value of `RECORDED_REQUESTS` in a thread that `caller` has run as a subagent."""
    return fit_name(f"for {caller}", ATTRIBUTE_VALUE_BYTES_MAX)


def user_attributes(attributes: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of the attributes that may identify the users of a thread.

    They are the names that this process uses, those that the thread's writers declared, and the
    default ones.
    """
    configured = [_attribute_name(name) for name in user_metadata()]
    declared = attributes.get(USER_ATTRIBUTE, ())
    return list(dict.fromkeys([*configured, *declared, *DEFAULT_USER_METADATA]))


async def tagged_agents(
    client: AsyncStatehouse, pairs: Iterable[Pair], count: int | None, **bounds: Any
) -> AsyncIterator[FoundAgent]:
    """Yield the agents that have all of some attributes, in descending order of their sort keys.

    Args:
        client: The client.
        pairs: The attributes.
        count: About how many agents the caller will take, or None for all. It only sizes the pages.
        **bounds: Further arguments of `find_agents`.
    """
    where = grouped(pairs)
    cursor = None
    # One more than `count` usually shows the caller that it can stop, without a second request.
    page_size = _PAGE_MAX if count is None else min(count + 1, _PAGE_MAX)
    while True:
        page = await client.find_agents(where, limit=page_size, cursor=cursor, **bounds)
        for agent in page:
            yield agent
        if len(page) < page_size:
            return
        cursor = page[-1].cursor
        page_size = min(2 * page_size, _PAGE_MAX)


def check_status(status: object) -> None:
    """Raise InvalidRequestError unless this is a `ThreadStatus` or None."""
    if status is not None and status not in get_args(ThreadStatus):
        raise InvalidRequestError(f"status is {status!r}; use 'waiting' or 'failed'")


def as_label(value: Any) -> str | None:
    """Return the text of a scalar, or None for any other value.

    Equal numbers have equal text: both 7 and 7.0 become "7".
    """
    if isinstance(value, str):
        # Not `str(value)`, which gives the name of an enum member. Lone surrogates are escaped,
        # because they cannot be stored.
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, float) and not value.is_integer():
        return repr(float(value))
    if isinstance(value, int | float):
        return str(int(value))
    return None


def grouped(pairs: Iterable[Pair]) -> dict[str, list[str]]:
    """Return the values of each name, in their order."""
    values: dict[str, list[str]] = {}
    for name, value in pairs:
        values.setdefault(name, []).append(value)
    return values


def sort_key_of(time: datetime) -> int:
    """Return the sort key of a time of last activity: microseconds since 1970, and at least 1."""
    return max((time - _EPOCH) // _MICROSECOND, 1)


def time_of(sort_key: int) -> datetime:
    """Return the time that a sort key stands for."""
    # Anybody who may write an agent can give it a sort key beyond the last time that Python has.
    sort_key_max = sort_key_of(datetime.max.replace(tzinfo=UTC))
    return _EPOCH + min(sort_key, sort_key_max) * _MICROSECOND


def _attribute_name(metadata_name: str) -> str:
    """Return the name of the attribute that holds the values of some metadata."""
    # A name that already has the prefix gets it again, so that removing one prefix restores it.
    if metadata_name in _OWN_NAMES or metadata_name.startswith(_ESCAPE_PREFIX):
        return _ESCAPE_PREFIX + metadata_name
    return metadata_name


def _is_indexed(name: str, value: str) -> bool:
    """Return whether a label is stored as an attribute. Writers and readers must agree on this."""
    if not value or not _is_indexed_name(name):
        return False
    value_fits = fit_name(value, ATTRIBUTE_VALUE_BYTES_MAX) == value
    return value_fits


@lru_cache(maxsize=1024)  # Every checkpoint asks about the same few names.
def _is_indexed_name(name: str) -> bool:
    """Return whether the values of a name can be stored as attributes."""
    if not name:
        return False
    # An id that changes with each run is not indexed, because a LangGraph thread accumulates the
    # values of all its runs, and would overflow after about 30. For example, `request_id` and
    # `langsmith_run_id` are not indexed, while `ticket_id` is.
    if _UNINDEXED_NAME.fullmatch(name):
        return False
    if is_credential(name):
        return False
    name_fits = fit_name(name, ATTRIBUTE_NAME_BYTES_MAX) == name
    return name_fits
