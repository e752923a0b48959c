"""What differs in graphs of the functional API, which an `@entrypoint` defines.

Such a graph has no state keys. Its input stays in `__start__`, its return value goes to `__end__`,
and what it saves for the next call goes to `__previous__`. Each is a value of any shape.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from statehouse.conversations.model import Message
from statehouse.integrations.langgraph._decoder.serialization import (
    MESSAGES,
    is_message,
    is_message_list,
    message_of,
    written_items,
)

PREVIOUS: Final = "__previous__"
END: Final = "__end__"
RETURN: Final = "__return__"
"""The channel of the return value of a `@task`."""

_SHOWN_NAMES: Final = {PREVIOUS: "previous", END: "output", RETURN: "output"}


def split_messages(value: Any) -> tuple[list[Message], Any]:
    """Return the messages that a value is or has in one field, and the rest of it or None."""
    if is_message(value) or is_message_list(value):
        return list(map(message_of, written_items(value))), None
    if isinstance(value, dict):
        lists = (name for name, field in value.items() if is_message_list(field))
        name = MESSAGES if value.get(MESSAGES) else next(lists, None)
        if name is not None:
            rest = {other: field for other, field in value.items() if other != name}
            return list(map(message_of, written_items(value[name]))), rest or None
    return [], value


def split_input(value: Any) -> tuple[list[Message], Any]:
    """Like `split_messages`, but a text is the user's message, as it is for `add_messages`."""
    return ([message_of(value)], None) if isinstance(value, str) else split_messages(value)


def shown_values(
    values: Mapping[str, Any], channel: str, shown: Sequence[Message] = ()
) -> dict[str, Any]:
    """Give the API's channels readable names, and leave out the messages that are shown as such.

    `channel` is the message channel. The other channels lose only what is in `shown`.
    """
    if values.keys().isdisjoint(_SHOWN_NAMES):
        return dict(values)
    if channel == PREVIOUS:
        shown = [*shown, *split_messages(values.get(PREVIOUS))[0]]
    contents, result = set(map(content_of, shown)), {}
    for name, value in values.items():
        messages, rest = split_messages(value) if name in _SHOWN_NAMES else ([], value)
        if name == PREVIOUS and END in values and values[END] == value:
            continue  # Without `entrypoint.final`, the return value is saved.
        if not (messages and contents.issuperset(map(content_of, messages))):
            result[_SHOWN_NAMES.get(name, name)] = value
        elif rest is not None:
            result[_SHOWN_NAMES[name]] = rest
    return result


def content_of(message: Message) -> str:
    """Return what identifies a message before and after the application gives it an id."""
    return repr((message.role, message.text, message.tool_calls))
