"""Lets a customer's copy have what the decoders drop for display, such as uploaded files.

Every other reader would only pay for that with memory, so it is kept inside `keeping` alone.
"""

import base64
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, fields
from typing import Any, Final

from statehouse.conversations.model import Message

_is_keeping: Final = ContextVar("is_keeping", default=False)


@dataclass(frozen=True, slots=True, eq=False)
class MessageWithOriginal(Message):
    """A message with `stored`, the JSON-compatible data that it was decoded from."""

    stored: Any = None


@contextmanager
def keeping() -> Iterator[None]:
    """Make the decoders of this context keep bytes, and each message's stored form."""
    token = _is_keeping.set(True)
    try:
        yield
    finally:
        _is_keeping.reset(token)


def are_kept() -> bool:
    """Return whether this context is inside `keeping`."""
    return _is_keeping.get()


def with_original(message: Message, stored: Any) -> MessageWithOriginal:
    """Return a message that also has the data that it was decoded from."""
    content = {item.name: getattr(message, item.name) for item in fields(Message)}
    return MessageWithOriginal(**content, stored=stored)


def encoded(data: bytes) -> dict[str, str]:
    """Return bytes in the form that they have in a copy."""
    return {"base64": base64.b64encode(data).decode()}
