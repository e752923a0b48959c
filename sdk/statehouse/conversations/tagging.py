"""Stores what a thread can be found by in the attributes of its agent.

The attributes are `framework`, `status`, `tag`, and one for each name in the application's
metadata. The sort key is the time of the last activity. See docs/design/integrations.md#listings.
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
from statehouse.conversations.clients import Client, resolved
from statehouse.conversations.credentials import REDACTED, is_credential
from statehouse.conversations.users import User, users_of
from statehouse.errors import InvalidRequestError
from statehouse.limits import ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX

if TYPE_CHECKING:
    from statehouse import AsyncTransaction, FoundAgent, StateResult, Transaction

ThreadStatus = Literal["waiting", "failed"]
Pair = tuple[str, str]

FRAMEWORK: Final = "framework"
STATUS: Final = "status"
TAG: Final = "tag"
OVERFLOW: Final = "overflow"
"""Present if a pair did not fit. The thread may then match any filter."""
UNINDEXED: Final = "unindexed"
"""Present if the `LABELS` keys may have metadata or tags that the attributes lack."""
UNINDEXED_TAGS: Final = "unindexed_tags"
"""Present if the attributes lack some of the tags that were given last."""
USER_ATTRIBUTE: Final = "user_attribute"
"""Tells the node which names identify the thread's user, besides the default ones."""
UNORDERED: Final = "unordered"
"""Present if the sort key says nothing about the order in which the framework lists the thread."""
LAYOUT: Final = "statehouse_layout"
"""The version of the integration's layout, if it has had several."""
LABELS: Final = f"{RESERVED}labels"
"""The prefix of the keys with the metadata and tags of a thread that is marked `UNINDEXED`.

Writers do not read, so there is one key for each set of names that was given together.
"""

CONDITIONS_MAX: Final = 6
"""Metadata and tags that one query of the index names. Any others are checked afterwards."""

_OWN_NAMES: Final = frozenset(
    {FRAMEWORK, STATUS, TAG, OVERFLOW, UNINDEXED, UNINDEXED_TAGS, UNORDERED, USER_ATTRIBUTE, LAYOUT}
)
_LABEL_PAIRS_MAX: Final = ATTRIBUTES_MAX - 6
"""Leaves room for the own names that one thread can have at once."""
_ESCAPE: Final = "metadata."
"""Distinguishes the application's names from `_OWN_NAMES`."""
_UNINDEXED_NAME: Final = re.compile(
    r"(.*_)?(run|request|trace|span|invocation|message|correlation)_id"
    r"|run_attempt|source|step|ls_integration"
)
"""Names whose values change with every run or step, or say nothing about a thread."""
_PAGE_MAX: Final = 1000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


@dataclass(frozen=True, slots=True)
class Labels:
    """The application's scalar metadata and tags, as text.

    Attributes:
        metadata: The values of each name.
        tags: The tags.
    """

    metadata: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    tags: tuple[str, ...] = ()

    @classmethod
    def of(cls, metadata: Iterable[Mapping[Any, Any]], tags: Iterable[Any] = ()) -> Self:
        """Collect the labels of one or more runs. Values that are not scalars are left out."""
        values: dict[str, dict[str, None]] = {}
        for fields in metadata:
            for name, value in fields.items():
                if isinstance(name, str) and (text := as_label(value)) is not None:
                    values.setdefault(name, {})[text] = None
        texts = (text for tag in tags if (text := as_label(tag)) is not None)
        return cls({name: (*values[name],) for name in values}, (*dict.fromkeys(texts),))

    @classmethod
    def of_attributes(cls, attributes: Mapping[str, Sequence[str]]) -> Self:
        """Return the labels in an agent's attributes."""
        metadata = {
            name.removeprefix(_ESCAPE): tuple(values)
            for name, values in attributes.items()
            if name not in _OWN_NAMES
        }
        return cls(metadata, tuple(attributes.get(TAG, ())))

    @property
    def users(self) -> tuple[User, ...]:
        """The thread's users; see `users_of`."""
        return users_of(self.metadata)

    def redacted(self) -> Self:
        """Return the labels for display. The values of credentials are hidden."""
        hidden = {name: (REDACTED,) for name in self.metadata if is_credential(name)}
        return type(self)({**self.metadata, **hidden}, self.tags)

    def names(self) -> list[str]:
        """Return the names in the metadata, beginning with those that identify a user."""
        first = [name for name in user_metadata() if name in self.metadata]
        return list(dict.fromkeys([*first, *self.metadata]))

    def pairs(self) -> list[Pair]:
        """Return all labels as attributes. The user is first, so that an overflow spares it."""
        pairs = [(_escaped(name), value) for name in self.names() for value in self.metadata[name]]
        return pairs + [(TAG, tag) for tag in self.tags]

    def indexed_pairs(self) -> list[Pair]:
        """Return the pairs that every thread with these labels has, unless it overflowed."""
        return [(name, value) for name, value in self.pairs() if _is_indexed(name, value)]

    def attributes(self) -> dict[str, list[str]]:
        """Return the users and indexed pairs that fit, and `OVERFLOW` if there are more."""
        users = [
            (_escaped(name), attribute_value(value))
            for name in user_metadata()
            for value in self.metadata.get(name, ())
            if value
        ]
        names = [(USER_ATTRIBUTE, name) for name, _ in users if name not in DEFAULT_USER_METADATA]
        pairs = list(dict.fromkeys([*names, *users, *self.indexed_pairs()]))
        overflow = {OVERFLOW: ["true"]} if len(pairs) > _LABEL_PAIRS_MAX else {}
        return grouped(pairs[:_LABEL_PAIRS_MAX]) | overflow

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
    own: dict[str, list[str]] = {FRAMEWORK: [framework], STATUS: [status] if status else []}
    sort_key = sort_key_of(last_activity) if last_activity else None
    labels = Labels.of([metadata or {}], tags or ())
    stored = labels.attributes()
    marker = {USER_ATTRIBUTE: stored.pop(USER_ATTRIBUTE)} if USER_ATTRIBUTE in stored else None
    if tags is not None:
        is_complete = set(labels.tags).issubset(stored.setdefault(TAG, []))
        own[UNINDEXED_TAGS] = [] if is_complete else ["true"]
    if not Labels.of_attributes(stored).includes(labels):
        own[UNINDEXED] = ["true"]
        _write_labels(tx, agent_id, labels, has_tags=tags is not None)
    outdated = _replaced_names(metadata or {}, stored)
    # One update removes a limited number of names, some of which are those without values in `own`.
    while len(outdated) > _LABEL_PAIRS_MAX:
        tx.update_attributes(agent_id, remove=outdated[:ATTRIBUTES_MAX], sort_key=sort_key)
        del outdated[:ATTRIBUTES_MAX]
    tx.update_attributes(agent_id, set=own | stored, add=marker, remove=outdated, sort_key=sort_key)


def _replaced_names(metadata: Mapping[str, Any], stored: Mapping[str, Any]) -> list[str]:
    """Return the attributes that must go because their names' new values are not attributes."""
    users = user_metadata()
    names = (_escaped(name) for name in metadata if isinstance(name, str) and name not in users)
    return [name for name in names if name not in stored and _is_indexed(name, "any")]


def _write_labels(
    tx: Transaction | AsyncTransaction, agent_id: str, labels: Labels, *, has_tags: bool
) -> None:
    values = {name: value for name, (value,) in labels.metadata.items()}
    digest = sha256(json.dumps([sorted(values), has_tags]).encode()).hexdigest()[:16]
    record = {"metadata": values, "tags": list(labels.tags) if has_tags else None}
    tx.write(agent_id, f"{LABELS}/{digest}", record)


def merged_labels(attributes: Mapping[str, Sequence[str]], rows: Iterable[StateResult]) -> Labels:
    """Return all labels of a thread, given its attributes and its `LABELS` keys."""
    indexed = Labels.of_attributes(attributes)
    metadata: dict[str, tuple[str, ...]] = {}
    tags = indexed.tags
    for row in sorted(rows, key=lambda row: row.commit_ts):
        match row.value:
            case {"metadata": dict(values), "tags": list() | None as given}:
                labels = Labels.of([values], given or ())
                metadata |= labels.metadata
                if given is not None and UNINDEXED_TAGS in attributes:
                    tags = labels.tags
    for name, texts in indexed.metadata.items():
        if texts != tuple(map(attribute_value, metadata.get(name, ()))):
            metadata[name] = texts
    return Labels(metadata, tags)


def attribute_value(user_id: str) -> str:
    """Return the form that a user's id has in attributes: itself, unless it must be shortened."""
    return fit_name(user_id, ATTRIBUTE_VALUE_BYTES_MAX)


def user_attributes(attributes: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of the attributes that may identify the users of a thread."""
    configured = map(_escaped, user_metadata())
    return list(
        dict.fromkeys([*configured, *attributes.get(USER_ATTRIBUTE, ()), *DEFAULT_USER_METADATA])
    )


async def tagged_agents(
    client: Client, pairs: Iterable[Pair], count: int | None, **bounds: Any
) -> AsyncIterator[FoundAgent]:
    """Yield the agents that have all pairs, newest first, to a caller that needs about `count`."""
    where, cursor, limit = grouped(pairs), None, _PAGE_MAX if count is None else count + 1
    while True:
        limit = min(limit, _PAGE_MAX)
        page = await resolved(client.find_agents(where, limit=limit, cursor=cursor, **bounds))
        for agent in page:
            yield agent
        if len(page) < limit:
            return
        cursor, limit = page[-1].cursor, 2 * limit


def check_status(status: object) -> None:
    """Raise InvalidRequestError unless this is a `ThreadStatus` or None."""
    if status not in (None, *get_args(ThreadStatus)):
        raise InvalidRequestError(f"status is {status!r}; use 'waiting' or 'failed'")


def as_label(value: Any) -> str | None:
    """Return the text of a scalar, or None for any other value. Equal numbers have equal text."""
    match value:
        case bool():
            return "true" if value else "false"
        case str():
            # Not `str`, which gives the name of an enum member. Lone surrogates cannot be stored.
            return value.encode(errors="backslashreplace").decode()
        case float() if not value.is_integer():
            return repr(float(value))
        case int() | float():
            return str(int(value))
    return None


def grouped(pairs: Iterable[Pair]) -> dict[str, list[str]]:
    """Return the values of each name."""
    values: dict[str, list[str]] = {}
    for name, value in pairs:
        values.setdefault(name, []).append(value)
    return values


def sort_key_of(time: datetime) -> int:
    """Return a time as microseconds since 1970."""
    return max((time - _EPOCH) // _MICROSECOND, 1)


def time_of(sort_key: int) -> datetime:
    """Reverse `sort_key_of`. Anybody who may write an agent can give it any sort key."""
    return _EPOCH + min(sort_key, sort_key_of(datetime.max.replace(tzinfo=UTC))) * _MICROSECOND


def _escaped(name: str) -> str:
    return _ESCAPE + name if name in _OWN_NAMES or name.startswith(_ESCAPE) else name


def _is_indexed(name: str, value: str) -> bool:
    """Writers and queries apply the same rule, so a filter on any other pair scans."""
    return (
        bool(value)
        and _is_indexed_name(name)
        and fit_name(value, ATTRIBUTE_VALUE_BYTES_MAX) == value
    )


@lru_cache(maxsize=1024)
def _is_indexed_name(name: str) -> bool:
    """Every checkpoint asks about the same few names."""
    return (
        bool(name)
        and not _UNINDEXED_NAME.fullmatch(name)
        and not is_credential(name)
        and fit_name(name, ATTRIBUTE_NAME_BYTES_MAX) == name
    )
