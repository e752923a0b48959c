"""A filter of threads in the form that people type, shared by the console's URLs and the CLI."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from datetime import UTC, datetime
from typing import Any, Final, Self

from statehouse._values.times import day_in, time_in
from statehouse.conversations._decoding.tagging import check_status
from statehouse.conversations.users import User, users_of
from statehouse.errors import InvalidRequestError

_REPEATABLE_FIELDS: Final = ("where", "tag")


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadFilter:
    """Conditions that a thread must all meet. It is falsy if there are none.

    The fields are named like the query parameters and the options of `statehousectl threads`.

    Attributes:
        where: Metadata, each as `NAME=VALUE`.
        tag: Tags.
        framework: Such as `langgraph`.
        status: `waiting` or `failed`.
        since: The earliest last activity: a date, a time, `today`, `yesterday`, or an age
            such as `1h ago`.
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
        # Converting the conditions validates them. No age reaches too far back from this time.
        self._converted(now=datetime(9999, 1, 1, tzinfo=UTC))

    def __bool__(self) -> bool:
        return bool(self.query())

    def __str__(self) -> str:
        conditions = []
        for name, values in self.query().items():
            for value in values:
                if name == "where":
                    conditions.append(value)  # It already has the form NAME=VALUE.
                else:
                    conditions.append(f"{name} {value}")
        return ", ".join(conditions)

    @classmethod
    def from_query(cls, values_of: Callable[[str], Sequence[str]]) -> Self:
        """Parse a URL, given a function that returns all values of a query parameter."""
        conditions: dict[str, Any] = {}
        for field in fields(cls):
            # A form submits its empty fields too.
            given = [value for value in values_of(field.name) if value]
            distinct = tuple(dict.fromkeys(given))
            if field.name in _REPEATABLE_FIELDS:
                conditions[field.name] = distinct
            elif len(distinct) > 1:
                raise InvalidRequestError(f"a filter can have only one {field.name}")
            elif distinct:
                conditions[field.name] = distinct[0]
        return cls(**conditions)

    def query(self) -> dict[str, list[str]]:
        """Return the query parameters that `from_query` parses."""
        parameters = {}
        for field in fields(self):
            condition = getattr(self, field.name)
            if not condition:
                continue
            if isinstance(condition, str):
                parameters[field.name] = [condition]
            else:
                parameters[field.name] = list(condition)
        return parameters

    def arguments(self, now: datetime) -> dict[str, Any]:
        """Return the keyword arguments of `find_threads`. Ages count back from `now`.

        Raises:
            InvalidRequestError: No time is between `since` and `until`.
        """
        arguments = self._converted(now)
        since, until = arguments["since"], arguments["until"]
        if since and until and since >= until:
            advice = ". Its end is not included, so for one day, pass the next day as the end"
            advice = advice if since == until else ", because it ends before it begins"
            raise InvalidRequestError(
                f"the range since {self.since!r} until {self.until!r} is empty{advice}"
            )
        return arguments

    def _converted(self, now: datetime) -> dict[str, Any]:
        check_status(self.status or None)
        return {
            "metadata": self.metadata,
            "tags": self.tag,
            "framework": self.framework or None,
            "status": self.status or None,
            "since": _parse_time(self.since, now=now),
            "until": _parse_time(self.until, now=now),
        }

    @property
    def metadata(self) -> dict[str, str]:
        """The conditions in `where`, as a value for each name."""
        metadata: dict[str, str] = {}
        for condition in self.where:
            name, equals_sign, value = condition.partition("=")
            if not name or not equals_sign:
                raise InvalidRequestError(f"{condition!r} is not NAME=VALUE; example: user_id=u217")
            if name in metadata and metadata[name] != value:
                raise InvalidRequestError(f"a filter can have only one value of {name!r}")
            metadata[name] = value
        return metadata

    @property
    def user(self) -> User | None:
        """The user that `where` names, if any."""
        users = users_of({name: [value] for name, value in self.metadata.items()})
        if not users:
            return None
        (user,) = users  # A filter has only one value of each name.
        return user


def _parse_time(text: str, *, now: datetime) -> datetime | None:
    """Return the time that a date, a time or an age stands for, or None if the text is empty."""
    if not text:
        return None
    time = day_in(text.strip(), now) or time_in(text.strip(), now)
    if time is None:
        raise InvalidRequestError(
            f'{text!r} is not a time; examples: 2026-03-01, yesterday, "1h ago"'
        )
    return time
