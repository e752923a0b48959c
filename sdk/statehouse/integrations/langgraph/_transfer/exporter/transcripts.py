"""Replaces pointers into transcripts, which LangGraph's SQL savers lack, with lists of messages.

Both `TranscriptChannel` and `add_messages` continue from such a list.
"""

from dataclasses import dataclass
from typing import Final

import msgspec
from langgraph.checkpoint.serde.base import CipherProtocol

from statehouse import AsyncStatehouse
from statehouse.integrations.langgraph._format.layout import GraphKeys, Serialized
from statehouse.integrations.langgraph._runtime.transcript_types import (
    _TranscriptRef,
    check_supported,
)
from statehouse.integrations.langgraph._saver import transcripts
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._transfer.exporter.values import (
    decrypted,
    encrypted,
    is_encrypted,
    joined,
)

_POINTER_TYPE: Final = 8
"""The serializer's msgpack extension type."""


@dataclass(frozen=True, slots=True)
class _ListSplitter:
    """A serializer that loads a list as its serialized items."""

    cipher: CipherProtocol | None

    def loads_typed(self, value: tuple[str, bytes]) -> list[Serialized]:
        kind, data = decrypted(Serialized(*value), self.cipher)
        if kind != "msgpack":
            raise ValueError(f"its TranscriptChannel has messages of the unknown type {kind!r}")
        items = msgspec.msgpack.decode(data, type=list[msgspec.Raw])
        return [Serialized(kind, bytes(item)) for item in items]


async def inlined(
    client: AsyncStatehouse, graph: GraphKeys, value: Serialized, cipher: CipherProtocol | None
) -> Serialized:
    """Return the messages that a value points to, encrypted if it is, or else the value itself.

    Raises:
        ValueError: It is not known whether the value is a pointer.
        LostValueError: A message was erased or trimmed.
    """
    pointer = _pointer_in(decrypted(value, cipher))
    if pointer is None:
        return value
    transcript = await transcripts.read(client, Codec(_ListSplitter(cipher)), graph, pointer)
    messages = joined([entry.value for entry in transcript.entries])
    return encrypted(messages, cipher) if cipher and is_encrypted(value) else messages


def _pointer_in(value: Serialized) -> _TranscriptRef | None:
    if value.kind in ("null", "bytes", "bytearray"):
        return None
    if value.kind != "msgpack":
        raise ValueError(f"it has a TranscriptChannel, and a value of unknown type {value.kind!r}")
    try:
        extension = msgspec.msgpack.decode(value.data, type=msgspec.msgpack.Ext)
    except msgspec.ValidationError:
        return None
    if extension.code != _POINTER_TYPE:
        return None
    check_supported()
    return _TranscriptRef(*msgspec.msgpack.decode(extension.data))
