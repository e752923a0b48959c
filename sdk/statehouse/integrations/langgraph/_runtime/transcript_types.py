"""The four private types in which LangGraph's `TranscriptChannel` and a saver exchange messages.

They are looked up by name. If one was renamed, they are learned from LangGraph's own channel and
saver instead. If that fails too, only a graph that has such a channel gets an error.
"""

from collections.abc import Iterable
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

from langgraph.checkpoint import base as checkpoint_base
from langgraph.checkpoint.serde import types

from statehouse import StatehouseError

__all__ = [
    "_Transcript",
    "_TranscriptEntry",
    "_TranscriptRef",
    "_TranscriptWrite",
    "check_supported",
    "check_values",
]

_FIELDS: Final = {
    "_Transcript": ("transcript_id", "entries", "has_later_entries"),
    "_TranscriptEntry": ("seq", "message_id", "value"),
    "_TranscriptRef": ("transcript_id", "head"),
    "_TranscriptWrite": ("transcript_id", "base", "head"),
}
"""The fields with which the saver constructs each type, in their order."""
_OTHER_FIELDS_OF_A_WRITE: Final = ("entries", "parent_transcript_id", "fork_seq")


class _Absent:
    """Stands for a type in `isinstance` if the types are unknown."""


def _find_types() -> dict[str, type] | None:
    """Return the types by their names here, or None if they are missing or have other fields."""
    if not hasattr(checkpoint_base.BaseCheckpointSaver, "get_transcript"):
        return None  # langgraph-checkpoint has them since 4.4.
    try:
        has_names = all(hasattr(types, name) for name in _FIELDS)
        found = {name: getattr(types, name) for name in _FIELDS} if has_names else _observe_types()
        return found if _have_known_fields(found) else None
    except Exception:  # An unknown release may fail in any way, and most graphs need none of this.
        return None


def _observe_types() -> dict[str, type]:
    """Store a message with LangGraph's own channel and saver, and note what they exchange."""
    from langchain_core.messages import HumanMessage
    from langgraph.channels.transcript import TranscriptChannel
    from langgraph.checkpoint.memory import InMemorySaver

    channel, saver = TranscriptChannel(list), InMemorySaver()
    channel.update([[HumanMessage("", id="1")]])
    write = channel.checkpoint()
    checkpoint = checkpoint_base.empty_checkpoint()
    checkpoint["channel_values"]["messages"] = write
    checkpoint["channel_versions"]["messages"] = 1
    thread: Any = {"configurable": {"thread_id": "1", "checkpoint_ns": ""}}
    config = saver.put(thread, checkpoint, {}, checkpoint["channel_versions"])
    loaded: Any = saver.get(config)
    ref = loaded["channel_values"]["messages"]
    return {
        "_Transcript": type(saver.get_transcript(config=config, ref=ref)),
        "_TranscriptEntry": type(write.entries[0]),
        "_TranscriptRef": type(ref),
        "_TranscriptWrite": type(write),
    }


def _have_known_fields(found: dict[str, type]) -> bool:
    """Construct each type as the saver does, with the name of each field as its value."""
    samples = {name: found[name](*fields) for name, fields in _FIELDS.items()}
    are_in_order = all(
        getattr(samples[name], field, None) == field
        for name, fields in _FIELDS.items()
        for field in fields
    )
    write = samples["_TranscriptWrite"]
    return are_in_order and all(hasattr(write, field) for field in _OTHER_FIELDS_OF_A_WRITE)


_types: Final = _find_types()

if TYPE_CHECKING:
    from langgraph.checkpoint.serde.types import (
        _Transcript,
        _TranscriptEntry,
        _TranscriptRef,
        _TranscriptWrite,
    )
elif _types is None:
    _Transcript = _TranscriptEntry = _TranscriptRef = _TranscriptWrite = _Absent
else:
    _Transcript, _TranscriptEntry, _TranscriptRef, _TranscriptWrite = map(_types.get, _FIELDS)


def check_supported() -> None:
    """Raise StatehouseError if the types of this LangGraph are unknown."""
    if _types is None:
        raise StatehouseError(
            "Statehouse does not know the form in which langgraph-checkpoint"
            f" {version('langgraph-checkpoint')} stores a TranscriptChannel, so it neither read nor"
            " changed this one. Upgrade Statehouse, or go back to the LangGraph that you had"
        )


def check_values(values: Iterable[Any]) -> None:
    """Raise StatehouseError if a channel's value belongs to a transcript of an unknown form.

    The saver would otherwise store it as an ordinary value, or take its entries for unused.
    """
    if _types is not None:
        return
    for value in values:
        kind = type(value)
        is_langgraphs = kind.__module__.startswith("langgraph.")
        if is_langgraphs and ("Transcript" in kind.__name__ or hasattr(value, "transcript_id")):
            check_supported()
