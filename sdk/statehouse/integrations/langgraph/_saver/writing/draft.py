"""Serializes a new checkpoint. Encryption is random, so this precedes the pure `plan`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from statehouse.integrations.langgraph._format.layout import Serialized
from statehouse.integrations.langgraph._saver import message_lists
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, GraphState
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.writing.untouched import Candidate


class Draft(NamedTuple):
    """A checkpoint in bytes.

    Attributes:
        checkpoint: The checkpoint.
        metadata: Its metadata, in the form for the record.
        digests: The `Codec.plaintext_digest` of each channel that has a value.
        values: Those values, except encrypted ones whose digest shows that they are stored.
        messages: The known messages of each channel.
        candidates: The values without a new version, which loading alone may have changed.
    """

    checkpoint: Checkpoint
    metadata: dict[str, Any]
    digests: dict[str, bytes | None]
    values: dict[str, Serialized]
    messages: dict[str, message_lists.Known]
    candidates: dict[str, Candidate]


def serialize(
    codec: Codec, new: Checkpoint, values: Mapping[str, Any], state: GraphState | None
) -> Draft:
    """Serialize a checkpoint, given its values with pointers in place of transcripts.

    Values are compared, not their versions: an application may edit one and keep its version.
    """
    before = {} if state is None else state.channels
    known = {} if state is None else state.messages
    digests, serialized, messages = dict[str, bytes | None](), {}, {}
    candidates: dict[str, Candidate] = {}
    for name, content in values.items():
        if isinstance(content, Serialized):
            digests[name], serialized[name] = None, content
            continue
        digest = digests[name] = codec.plaintext_digest(content)
        is_equal = digest is not None and name in before and digest == before[name][0]
        is_written = new.writes(name)
        # A value that is written again is encrypted again, because that is how a key is retired.
        if is_equal and not is_written:
            continue
        kind, data, messages[name] = message_lists.dumps(codec, content, known.get(name, {}))
        value = serialized[name] = Serialized(kind, data)
        if codec.builds_objects and not is_written:
            candidates[name] = Candidate(value, digest, messages[name], is_none=content is None)
    return Draft(new, codec.plain(new.metadata), digests, serialized, messages, candidates)
