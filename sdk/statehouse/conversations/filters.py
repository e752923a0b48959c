"""A filter of threads in the form that people type, shared by the console's URLs and the CLI."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, Self

from statehouse._values.times import time_in
from statehouse.conversations.tagging import check_status
from statehouse.conversations.users import User, users_of
from statehouse.errors import InvalidRequestError


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadFilter:
    """Conditions that a thread must all meet. It is falsy if there are none.

    The fields are named like the query parameters and the options of `statehousectl threads`.

    Attributes:
        where: Metadata, each as `NAME=VALUE`.
        tag: Tags.
        framework: Such as `langgraph`.
        status: `waiting` or `failed`.
        since: The earliest last activity: a date, a time, or an age such as `1h ago`.
        until: The latest last activity, exclusive.

    Raises:
        InvalidRequestError: A condition is malformed. It is never ignored, because a filter also
            selects the threads to erase.
    """

    where: tuple[str, ...] = ()
    tag: tuple[str, ...] = ()
    framework: str = ""
    status: str = ""
    since: str = ""
    until: str = ""

    def __post_init__(self) -> None:
        self.arguments(datetime.max.replace(tzinfo=UTC))

    def __bool__(self) -> bool:
        return bool(self.query())

    def __str__(self) -> str:
        others = [
            f"{name} {value}"
            for name, values in self.query().items()
            for value in values
            if name != "where"
        ]
        return ", ".join([*self.where, *others])

    @classmethod
    def from_query(cls, values_of: Callable[[str], Sequence[str]]) -> Self:
        """Parse a URL, given a function that returns all values of a query parameter."""
        conditions: dict[str, Any] = {}
        for field in fields(cls):
            # A form submits its empty fields too.
            values = tuple(dict.fromkeys(filter(None, values_of(field.name))))
            if field.default == ():
                conditions[field.name] = values
            elif len(values) > 1:
                raise InvalidRequestError(f"a filter can have only one {field.name}")
            elif values:
                conditions[field.name] = values[0]
        return cls(**conditions)

    def query(self) -> dict[str, list[str]]:
        """Return the query parameters that `from_query` parses."""
        conditions = {field.name: getattr(self, field.name) for field in fields(self)}
        return {
            name: [value] if isinstance(value, str) else list(value)
            for name, value in conditions.items()
            if value
        }

    def arguments(self, now: datetime) -> dict[str, Any]:
        """Return the keyword arguments of `find_threads`. Ages count back from `now`."""
        check_status(self.status or None)
        return {
            "metadata": self.metadata,
            "tags": self.tag,
            "framework": self.framework or None,
            "status": self.status or None,
            "since": _time(self.since, now),
            "until": _time(self.until, now),
        }

    @property
    def metadata(self) -> dict[str, str]:
        """The value of each name in `where`."""
        metadata: dict[str, str] = {}
        for condition in self.where:
            name, equals, value = condition.partition("=")
            if not (name and equals):
                raise InvalidRequestError(f"{condition!r} is not NAME=VALUE; example: user_id=u217")
            if metadata.setdefault(name, value) != value:
                raise InvalidRequestError(f"a filter can have only one value of {name!r}")
        return metadata

    @property
    def user(self) -> User | None:
        """The user that `where` names, if any."""
        return next(iter(users_of({name: [value] for name, value in self.metadata.items()})), None)


def _time(text: str, now: datetime) -> datetime | None:
    time = time_in(text, now) if text else None
    if text and time is None:
        raise InvalidRequestError(f'{text!r} is not a time; examples: 2026-03-01, "1h ago"')
    return time
