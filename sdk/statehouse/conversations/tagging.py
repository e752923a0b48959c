"""Stores what a thread can be found by in the attributes of its agent.

The attributes are `framework`, `status`, `tag`, and one for each name in the application's
metadata. The sort key is the time of the last activity. See docs/design/integrations.md#listings.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, Literal, Self, get_args

from statehouse._values.names import RESERVED, fit_name
from statehouse.conversations.clients import Client, resolved
from statehouse.errors import InvalidRequestError
from statehouse.limits import ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX

if TYPE_CHECKING:
    from statehouse import AsyncTransaction, FoundAgent, Transaction

ThreadStatus = Literal["waiting", "failed"]
Pair = tuple[str, str]

FRAMEWORK: Final = "framework"
STATUS: Final = "status"
TAG: Final = "tag"
OVERFLOW: Final = "overflow"
"""Present if a pair did not fit. The thread may then match any filter."""
UNINDEXED: Final = "unindexed"
"""Present if `LABELS` has metadata or tags that the attributes lack."""
UNORDERED: Final = "unordered"
"""Present if the sort key says nothing about the order in which the framework lists the thread."""
LABELS: Final = f"{RESERVED}labels"
"""The key of all the metadata and tags of a thread that is marked `UNINDEXED`."""

CONDITIONS_MAX: Final = 6
"""Metadata and tags that one query of the index names. Any others are checked afterwards."""

_OWN_NAMES: Final = frozenset({FRAMEWORK, STATUS, TAG, OVERFLOW, UNINDEXED, UNORDERED})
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

    def pairs(self) -> list[Pair]:
        """Return all labels as attributes, with `user_id` first."""
        names = sorted(self.metadata, key=lambda name: name != "user_id")
        pairs = [(_escaped(name), value) for name in names for value in self.metadata[name]]
        return pairs + [(TAG, tag) for tag in self.tags]

    def indexed_pairs(self) -> list[Pair]:
        """Return the pairs that every thread with these labels has, unless it overflowed."""
        return [(name, value) for name, value in self.pairs() if _is_indexed(name, value)]

    def attributes(self) -> dict[str, list[str]]:
        """Return the indexed pairs that fit in one agent, and `OVERFLOW` if there are more."""
        pairs, count = self.indexed_pairs(), ATTRIBUTES_MAX - len(_OWN_NAMES)
        return grouped(pairs[:count]) | ({OVERFLOW: ["true"]} if pairs[count:] else {})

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

    It reads nothing and adds no conflicts. If `metadata` or `tags` is given, both replace the
    earlier ones, and all other attributes of the agent. Otherwise those are kept.

    Args:
        tx: The transaction.
        agent_id: The thread's agent.
        framework: The integration's name, as in its `Decoder`.
        metadata: The application's metadata, such as `user_id`. Only strings, numbers and booleans
            are kept.
        tags: The application's tags.
        status: Whether the thread now waits for a human or has failed. None clears the status.
        last_activity: A timezone-aware time. Defaults to that of the commit.

    Raises:
        InvalidRequestError: The status is unknown. Nothing was added to the transaction.
    """
    check_status(status)
    own: dict[str, list[str]] = {FRAMEWORK: [framework], STATUS: [status] if status else []}
    sort_key = sort_key_of(last_activity) if last_activity else None
    if metadata is None and tags is None:
        tx.update_attributes(agent_id, set=own, sort_key=sort_key)
        return
    labels = Labels.of([metadata or {}], tags or ())
    stored = labels.attributes()
    if not Labels.of_attributes(stored).includes(labels):
        own[UNINDEXED] = ["true"]
        values = {name: value for name, (value,) in labels.metadata.items()}
        tx.write(agent_id, LABELS, {"metadata": values, "tags": list(labels.tags)})
    tx.set_attributes(agent_id, own | stored, sort_key=sort_key)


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
        bool(name and value)
        and not _UNINDEXED_NAME.fullmatch(name)
        and fit_name(name, ATTRIBUTE_NAME_BYTES_MAX) == name
        and fit_name(value, ATTRIBUTE_VALUE_BYTES_MAX) == value
    )
