"""Converts the messages of an application to JSON data, and back."""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from statehouse import StateResult
from statehouse._values.layouts import check_layout
from statehouse.conversations._formats.content import MALFORMED_ERRORS
from statehouse.errors import InvalidValueError, TypeMismatchError
from statehouse.integrations.chat.layout import Details

Path = tuple[str | int, ...]


class StoredMessage(NamedTuple):
    """A copy of a message as JSON data, and the paths at which base64 text stands for bytes."""

    data: dict[str, Any]
    binary: list[Path]


def to_stored(message: Any) -> StoredMessage:
    """Copy a message. Raises InvalidValueError if it would not read back equal."""
    binary: list[Path] = []
    try:
        data = _as_json(message, (), binary)
    except RecursionError:
        raise InvalidValueError(
            "a message contains itself, or is nested too deeply; nothing was written"
        ) from None
    if not isinstance(data, dict):
        raise InvalidValueError(
            f"a message must be a dict or a model, got a {type(message).__name__}; nothing was"
            ' written. Pass each message as an argument, such as {"role": "user", "content": "Hi"}'
        )
    return StoredMessage(data, binary)


def data_in(row: StateResult, parse_constant: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """Return the message in a row as it is stored. `parse_constant` is as for `json.loads`."""
    check_layout(row.key, row.attachment)
    data = row.value
    if isinstance(data, bytes):
        with suppress(*MALFORMED_ERRORS):
            data = json.loads(data, parse_constant=parse_constant)
    if not isinstance(data, dict):
        raise TypeMismatchError(
            f"key {row.key!r} of the chat is not a message, so something else wrote it; delete it"
        )
    return data


def from_stored(row: StateResult) -> Any:
    """Return the message in a row, with its bytes."""
    message = data_in(row)
    for path in Details.of(row.attachment).binary:
        with suppress(*MALFORMED_ERRORS):  # Anybody who may write the agent can write any path.
            parent: Any = message
            for name in path[:-1]:
                parent = parent[name]
            parent[path[-1]] = b64decode(parent[path[-1]], validate=True)
    return message


def _as_json(value: Any, path: Path, binary: list[Path]) -> Any:
    match value:
        case None | str() | int() | float():
            return value
        case bytes() | bytearray():
            binary.append(path)
            return b64encode(value).decode()
        case Mapping() if all(isinstance(name, str) for name in value):
            return {name: _as_json(part, (*path, name), binary) for name, part in value.items()}
        case list() | tuple():
            return [_as_json(part, (*path, index), binary) for index, part in enumerate(value)]
        case _ if callable(getattr(value, "model_dump", None)):
            return _as_json(_fields_of(value), path, binary)
    problem = "a name that is not a string" if isinstance(value, Mapping) else type(value).__name__
    location = "".join(f"[{name!r}]" for name in path)
    raise InvalidValueError(
        f"message{location} is not JSON data ({problem}); nothing was written. Convert it first"
    )


def _fields_of(model: Any) -> Any:
    """Return a Pydantic model's fields, except those that are None only by default.

    Providers reject some of those, while other defaults are essential: many classes have their
    `role` or `type` as one.
    """
    # `__api_exclude__` has what the SDKs of OpenAI and Anthropic do not send back. The result of
    # their `parse` does not match its own annotations, hence no warnings.
    exclude = getattr(model, "__api_exclude__", None)
    dump = partial(model.model_dump, mode="json", by_alias=True, exclude=exclude, warnings=False)
    return _with_defaults(dump(exclude_unset=True), dump(exclude_none=True))


def _with_defaults(given: Any, complete: Any) -> Any:
    if isinstance(given, dict) and isinstance(complete, dict):
        return complete | {name: _with_defaults(given[name], complete.get(name)) for name in given}
    if isinstance(given, list) and isinstance(complete, list) and len(given) == len(complete):
        return list(map(_with_defaults, given, complete))
    return given
