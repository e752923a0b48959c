"""Converts agent attributes, and searches by them, to and from messages."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, cast

from statehouse_proto.v2 import state_pb2 as state

from statehouse import limits
from statehouse._client.wire.requests import checked_name, checked_number, checked_text
from statehouse.errors import InvalidRequestError, TooLargeError
from statehouse.models.attributes import (
    AttributeHistory,
    Attributes,
    DeletedThread,
    FoundAgent,
    SortKey,
)
from statehouse.models.state import datetime_of_us, us_of_datetime

_SORT_KEY_MAX: Final = 2**63 - 1


def pairs(attributes: Attributes | None, argument: str) -> list[state.Attribute]:
    """Validate attributes, and return their distinct (name, value) pairs in order."""
    if attributes is None:
        return []
    if not isinstance(attributes, Mapping):
        raise InvalidRequestError(f"{argument} is {attributes!r:.60}; pass a dict")
    distinct = {
        (_name(name), _value(value, name)): None
        for name, values in attributes.items()
        for value in (values if _is_list(values) else (values,))
    }
    _check_count(len(distinct), argument)
    return [state.Attribute(name=name, value=value) for name, value in distinct]


def names(attribute_names: str | Iterable[str], argument: str = "remove") -> list[str]:
    """Validate one attribute name or several."""
    listed = [attribute_names] if isinstance(attribute_names, str) else attribute_names
    distinct = list(dict.fromkeys(map(_name, listed)))
    _check_count(len(distinct), argument)
    return distinct


def emptied(attributes: Attributes | None) -> list[str]:
    """Return the names that are given without values: no pair would replace their old ones."""
    return [name for name, values in (attributes or {}).items() if _is_list(values) and not values]


def sort_key(key: SortKey | None, argument: str = "sort_key") -> int | None:
    """Convert a sort key to its number."""
    if key is None:
        return None
    number = us_of_datetime(key) if isinstance(key, datetime) else key
    if checked_number(number, argument) > _SORT_KEY_MAX:
        raise InvalidRequestError(f"{argument} is {number}; it must be below 2**63")
    return number


def interval(start: SortKey | None, end: SortKey | None, name: str) -> state.Interval:
    """Encode the arguments `<name>_from` and `<name>_before`."""
    return state.Interval(
        start=sort_key(start, f"{name}_from") or 0, end=sort_key(end, f"{name}_before")
    )


def cursor(text: str | None) -> state.FoundAgent | None:
    """Decode `FoundAgent.cursor`."""
    if text is None:
        return None
    try:
        key, commit_ts, agent_id = checked_text(text, "cursor").split(".", 2)
        return state.FoundAgent(sort_key=int(key), commit_ts=int(commit_ts), agent_id=agent_id)
    except ValueError:
        raise InvalidRequestError(
            f"cursor is {text!r:.60}; pass the cursor of an agent that find_agents() returned"
        ) from None


def values_by_name(attributes: Iterable[state.Attribute]) -> dict[str, list[str]]:
    """Decode pairs."""
    values: dict[str, list[str]] = {}
    for attribute in attributes:
        values.setdefault(attribute.name, []).append(attribute.value)
    return values


def found_agent(message: state.FoundAgent) -> FoundAgent:
    """Decode a result of a search."""
    agent_id, key, commit_ts = message.agent_id, message.sort_key, message.commit_ts
    attributes, time = values_by_name(message.attributes), datetime_of_us(message.committed_at_us)
    return FoundAgent(agent_id, attributes, key, commit_ts, time, f"{key}.{commit_ts}.{agent_id}")


def history(message: state.AttributeHistory) -> AttributeHistory:
    """Decode a result of a search of past attributes."""
    values, last = values_by_name(message.values), values_by_name(message.last)
    return AttributeHistory(message.agent_id, values, last, message.removed)


def deleted_thread(message: state.AttributeHistory) -> DeletedThread:
    """Decode a result of a search of deleted threads."""
    values, last = values_by_name(message.values), values_by_name(message.last)
    time = datetime_of_us(message.last_written_at_us)
    return DeletedThread(message.agent_id, message.deleted_at, values, last, time, message.removed)


def _is_list(values: Any) -> bool:
    return isinstance(values, Sequence) and not isinstance(values, str | bytes)


def _name(name: Any) -> str:
    _check_size(checked_name(name, "an attribute name"), "attribute_name_bytes_max")
    return cast("str", name)


def _value(value: Any, name: str) -> str:
    _check_size(checked_text(value, f"a value of attribute {name!r}"), "attribute_value_bytes_max")
    return cast("str", value)


def _check_size(text: str, limit: str) -> None:
    size, maximum = len(text.encode()), getattr(limits, limit.upper())
    if size > maximum:
        problem = f"{text!r:.40} is {size} bytes"
        raise TooLargeError.for_limit(limit, maximum, size, problem, "shorten it, or use its hash")


def _check_count(count: int, argument: str) -> None:
    if count > limits.ATTRIBUTES_MAX:
        problem = f"{argument} has {count} entries"
        raise TooLargeError.for_limit(
            "attributes_max", limits.ATTRIBUTES_MAX, count, problem, "pass fewer"
        )
