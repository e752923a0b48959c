"""Serializes a new checkpoint. Encryption is random, so this precedes the pure `plan`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._runtime.transcript_types import check_values
from statehouse.integrations.langgraph._saver import message_lists
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, GraphState
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.transcripts import is_transcript
from statehouse.integrations.langgraph._saver.writing.untouched import Dumped


class Draft(NamedTuple):
    """A checkpoint in bytes.

    Attributes:
        checkpoint: The checkpoint.
        metadata: Its metadata, in the form for the record.
        digests: The `Codec.plaintext_digest` of each channel that has a value.
        values: Those values, except the ones that are known to be stored.
        messages: The known messages of each channel.
        candidates: The values without a new version, which loading alone may have changed.
    """

    checkpoint: Checkpoint
    metadata: dict[str, Any]
    digests: dict[str, bytes | None]
    values: dict[str, Serialized]
    messages: dict[str, message_lists.Known]
    candidates: dict[str, Dumped]


def dump_changed(codec: Codec, new: Checkpoint, state: GraphState | None) -> dict[str, Dumped]:
    """Serialize the values that have a new version.

    A put does this once, before its first call: the next step may edit them while it waits.
    """
    check_values(new.values.values())
    known = {} if state is None else state.messages
    return {
        name: _dump(codec, value, codec.plaintext_digest(value), known.get(name, {}))
        for name, value in new.values.items()
        if name in new.changed and not isinstance(value, Serialized) and not is_transcript(value)
    }


def serialize(
    codec: Codec,
    new: Checkpoint,
    values: Mapping[str, Any],
    state: GraphState | None,
    changed: Mapping[str, Dumped],
) -> Draft:
    """Serialize a checkpoint, given its values with pointers in place of transcripts.

    `changed` has the values that are serialized already. The others may have been edited although
    they keep their version, so they are compared, unless they are in `Checkpoint.kept`.
    """
    before = {} if state is None else state.channels
    known = {} if state is None else state.messages
    kept = () if state is None else dict(new.kept & state.value_versions)
    draft = Draft(new, codec.plain(new.metadata), {}, {}, {}, {})
    for name, content in values.items():
        if name in kept:
            draft.digests[name], draft.messages[name] = before[name][0], known.get(name, {})
            continue
        if isinstance(content, Serialized):
            draft.digests[name], draft.values[name] = None, content
            continue
        dumped = changed.get(name)
        if dumped is None:
            digest = draft.digests[name] = codec.plaintext_digest(content)
            is_equal = digest is not None and name in before and digest == before[name][0]
            is_written = new.writes(name)
            # A value that is written again is encrypted again: that is how a key is retired.
            if is_equal and not is_written:
                continue
            dumped = _dump(codec, content, digest, known.get(name, {}))
            if codec.builds_objects and not is_written:
                draft.candidates[name] = dumped
        draft.values[name], draft.digests[name], draft.messages[name], _ = dumped
    return draft


def _dump(codec: Codec, value: Any, digest: bytes | None, known: message_lists.Known) -> Dumped:
    kind, data, messages = message_lists.dumps(codec, value, known)
    return Dumped(Serialized(kind, data), digest, messages, is_none=value is None)
