"""Parses the times that people type."""

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

from statehouse._values.formatting import AGE
from statehouse.errors import InvalidRequestError

SECONDS_PER_UNIT: Final = {
    name: seconds
    for names, seconds in {
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3600,
        "d day days": 24 * 3600,
        "w week weeks": 7 * 24 * 3600,
    }.items()
    for name in names.split()
}
_UNIX_TIMES_S: Final = range(1_420_070_400, 4_102_444_800)
"""The years 2015 to 2099. That leaves out 1000000000 and 9999999999, which stand for "no end"."""
_DURATION_PART: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?) *([a-z]+) *")
_LONE_CAPITAL_M: Final = re.compile(r"[0-9] *M(?![A-Za-z])")


class TimeAgo(datetime):
    """A time that was typed as an age. The same `text` gives a later time in each new command."""

    text: str

    @classmethod
    def of(cls, text: str, timestamp: datetime) -> "TimeAgo":
        """Return the time that this text has just been parsed to."""
        result = cls.combine(timestamp.date(), timestamp.timetz())
        result.text = text
        return result


def time_in(text: str, now: datetime) -> datetime | None:
    """Parse an ISO 8601 date or time, or an age such as "1h ago". Return None for other text.

    As in journalctl, the default time zone is the local one, and a date means its first instant.

    Raises:
        InvalidRequestError: The age is malformed, or the time is out of range.
    """
    age = AGE.fullmatch(text)
    age_s = _seconds(age[1]) if age else None
    try:
        if age_s is not None:
            return now - timedelta(seconds=age_s)
        try:
            timestamp = datetime.fromisoformat(text)
        except ValueError:
            return None
        return timestamp if timestamp.tzinfo else timestamp.astimezone()
    except (OverflowError, OSError, ValueError):
        raise InvalidRequestError(f"{text!r} is out of range") from None


def day_in(text: str, now: datetime) -> datetime | None:
    """Return the first instant of "today" or "yesterday" in the local time zone, or else None.

    `time_in` does not know these words, because a point in history may be a label of that name.
    """
    days_ago = {"today": 0, "yesterday": 1}.get(text.lower())
    if days_ago is None:
        return None
    return datetime.combine(now.astimezone().date() - timedelta(days_ago), time.min).astimezone()


def unix_time_in(number: int) -> datetime | None:
    """Return the plausible time that a number may be, in any unit from seconds to nanoseconds."""
    for units_per_second in (1, 10**3, 10**6, 10**9):
        if (seconds := number // units_per_second) in _UNIX_TIMES_S:
            return datetime.fromtimestamp(seconds, UTC)
    return None


def _seconds(text: str) -> float:
    """Parse a duration such as "90s", "1h30m" or "2 days"."""
    if _LONE_CAPITAL_M.search(text):
        raise InvalidRequestError(
            f"M in {text!r} could mean months or minutes; write min for minutes, or count in days"
        )
    parts = _DURATION_PART.findall(text.lower())
    if _DURATION_PART.sub("", text.lower()) or not all(
        unit in SECONDS_PER_UNIT for _, unit in parts
    ):
        raise InvalidRequestError(f"{text!r} is not a valid duration; examples: 90s, 1h30m, 2 days")
    return sum(float(number) * SECONDS_PER_UNIT[unit] for number, unit in parts)
