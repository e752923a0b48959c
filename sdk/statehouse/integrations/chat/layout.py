"""How a chat is stored.

A chat is the agent `chat/<id>`. Each message is the value of a key `item/<position>-<index>`, where
the messages of one commit share a position. If a message has `Details`, they are a JSON object in
the field "chat" of its attachment.
"""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Final, Self

from statehouse._values.embedding import fields_of, pack
from statehouse.conversations._formats.content import MALFORMED_ERRORS, as_dict, as_list, as_text

FRAMEWORK: Final = "chat"
ITEMS: Final = "item/"

HAS_WRITES: Final = "chat.writes"
"""The name in `extra` that marks the commit of a step that wrote more than its messages."""

COMPACTED: Final = "session compacted"
"""The reason of a commit that replaces the last messages with a shorter form of them."""

_DETAILS: Final = "chat"


@dataclass(frozen=True, slots=True)
class Details:
    """What is stored beside a message.

    Attributes:
        in_step: Whether it belongs to a step that read or wrote something.
        language: The language of the program that wrote it, unless that is Python.
        binary: The paths in the message at which base64 text stands for bytes.
    """

    in_step: bool = False
    language: str = ""
    binary: list[Any] = field(default_factory=list)

    @classmethod
    def of(cls, attachment: bytes) -> Self:
        """Decode an attachment. One that something else wrote has no details."""
        with suppress(*MALFORMED_ERRORS):
            if text := (fields_of(attachment) or {}).get(_DETAILS):
                stored = as_dict(json.loads(text))
                language, binary = as_text(stored.get("language")), as_list(stored.get("binary"))
                return cls(bool(stored.get("in_step")), language, binary)
        return cls()

    def attachment(self) -> bytes:
        """Encode the details. Most messages have none, and so no attachment."""
        stored = {name: value for name, value in asdict(self).items() if value}
        # Unlike MessagePack, JSON can hold a path with a lone surrogate.
        return pack({_DETAILS: json.dumps(stored, separators=(",", ":"))}) if stored else b""


def batch_of(key: str) -> str:
    """Return the key prefix of the messages that were appended together with this one."""
    position, dash, _ = key.rpartition("-")
    return position + dash if dash else key
