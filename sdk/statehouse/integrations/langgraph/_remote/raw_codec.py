"""Stores and loads the values of LangGraph.js without deserializing them."""

import base64
from collections.abc import Mapping
from typing import Any, Final

from langgraph.checkpoint.base import CheckpointTuple, get_checkpoint_id

from statehouse import InvalidRequestError
from statehouse.conversations._formats.content import as_dict
from statehouse.integrations.langgraph._decoder import serialization
from statehouse.integrations.langgraph._format.layout import (
    LANGUAGE,
    RUN_METADATA,
    GraphKeys,
    Serialized,
)
from statehouse.integrations.langgraph._remote.values import RawCheckpoint
from statehouse.integrations.langgraph._saver.records import Codec


class _RawSerializer:
    """Passes values through. Only metadata is serialized here."""

    def dumps_typed(self, value: Any) -> Serialized:
        if isinstance(value, list):
            return Serialized.of_list(value)
        return value if isinstance(value, Serialized) else Serialized.of_json(value)

    def loads_typed(self, value: tuple[str, bytes]) -> Serialized:
        if value[0].startswith(("msgpack", "pickle")):
            raise _python_thread_error()
        return Serialized(*value)


class _RawCodec(Codec):
    """Decodes the metadata of Python's threads too, because a listing's filter meets them."""

    builds_objects = False

    def check_readable(self, record: dict[str, Any]) -> None:
        if LANGUAGE not in record:
            raise _python_thread_error()

    def can_continue(self, checkpoint: Mapping[str, Any]) -> bool:
        return True

    def metadata(self, plain: dict[str, Any]) -> Any:
        if plain.keys() != {"serialized"} or plain["serialized"][0] != "msgpack":
            return super().metadata(plain)
        return as_dict(serialization.loads("msgpack", base64.b64decode(plain["serialized"][1])))


CODEC: Final = _RawCodec(_RawSerializer())


def raw_checkpoint(saved: CheckpointTuple) -> RawCheckpoint:
    """Return a loaded checkpoint as its application wrote it."""
    fields = dict(as_dict(saved.checkpoint))
    if not fields.pop(LANGUAGE, None):
        raise _python_thread_error()
    values, added = fields.pop("channel_values"), fields.pop(RUN_METADATA, ())
    metadata = {name: value for name, value in saved.metadata.items() if name not in added}
    parent_id = get_checkpoint_id(saved.parent_config) if saved.parent_config else None
    graph = GraphKeys.of(saved.config)
    return RawCheckpoint(graph, fields, values, metadata, parent_id, saved.pending_writes or [])


def _python_thread_error() -> InvalidRequestError:
    return InvalidRequestError(
        "this thread was written by LangGraph for Python, whose values LangGraph.js cannot read."
        " Nothing was written; continue it in Python, or use another thread id"
    )
