"""Tells a value that was only loaded from one that was edited in place. Both keep their version.

Loading can lose data: another release's class may lack a field, or be loaded as a dict. The value
then serializes to other bytes, although nobody has touched it. So the stored bytes are loaded once
more, and are kept if they give the same value. See docs/design/integrations.md#the-savers-cache.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from statehouse import AsyncStatehouse, Scan
from statehouse.errors import AgentNotFoundError, LostValueError
from statehouse.integrations.langgraph._format.chunks import Descriptor
from statehouse.integrations.langgraph._format.layout import GraphKeys, Serialized
from statehouse.integrations.langgraph._saver import message_lists
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint, value_versions
from statehouse.integrations.langgraph._saver.loading.reader import load_channel
from statehouse.integrations.langgraph._saver.parent import Parent
from statehouse.integrations.langgraph._saver.records import Codec, RawCodec

_SIBLING_BATCH_SIZE: Final = 20


class Dumped(NamedTuple):
    """A new checkpoint's value of a channel, in bytes."""

    value: Serialized
    digest: bytes | None
    """Its `Codec.plaintext_digest`."""
    messages: message_lists.Known
    is_none: bool

    def has_format(self, kind: str) -> bool:
        """Return False if another serializer has stored the channel, so that it is stored anew."""
        if self.is_none:
            return True  # It has a kind of its own, and LangGraph may load an object as None.
        if self.digest is not None and "+" in kind:
            # The rest is the cipher's name, which may name its key, as in "msgpack+aes-2027".
            return kind.partition("+")[0] == self.value.kind.partition("+")[0]
        return kind == self.value.kind

    def is_load_of(self, codec: Codec, stored: Serialized) -> bool:
        """Return whether loading these bytes gives this value."""
        if not self.has_format(stored.kind):
            return False
        try:
            loaded, known = message_lists.loads(codec, *stored, self.messages)
            if self.digest is not None:
                return codec.plaintext_digest(loaded) == self.digest
            kind, data, _ = message_lists.dumps(codec, loaded, known)
        except Exception:  # The application's classes and ciphers can raise anything.
            return False
        return Serialized(kind, data) == self.value


async def read_originals(
    parent: Parent, codec: Codec, new: Checkpoint, candidates: Mapping[str, Dumped]
) -> tuple[dict[str, Serialized], int]:
    """Return the stored bytes of each value that differs from them only by being loaded.

    Also returns a commit_ts before they were read.
    """
    versions = {name: new.versions[name] for name in candidates if name in new.versions}
    record = await _loaded_record(parent, new, versions) if versions else None
    if record is None:
        return {}, 0
    originals, stored_versions = {}, value_versions(record.value)
    for name, candidate in candidates.items():
        if (name, versions.get(name)) not in stored_versions:
            continue
        if not candidate.has_format(Descriptor.of(record.value, name).kind):
            continue
        with suppress(LostValueError):  # It was erased or trimmed after the run had loaded it.
            stored = await load_channel(parent.client, RawCodec(), parent.graph, record, name)
            if stored != candidate.value and candidate.is_load_of(codec, stored):
                originals[name] = stored
    return originals, record.served_at


async def _loaded_record(parent: Parent, new: Checkpoint, versions: Mapping[str, Any]) -> Any:
    """Return the record of the checkpoint that a new one's values were loaded from, or None."""
    record = await parent.record()
    if not new.is_fork or (record is not None and _has_versions(record, versions)):
        return record
    copied = await _read_copied(parent.client, parent.graph, parent.id, versions)
    return record if copied is None else copied


async def holders(client: AsyncStatehouse, thread: str) -> list[str]:
    """Return the agents in which a thread's values can be erased: its own, and its ancestors."""
    agents = [thread]
    with suppress(AgentNotFoundError):
        for fork in (await client.lineage(thread, forks=False)).ancestry:
            # A precondition on an agent that the user may not read would fail the run.
            if (await client.auth.check_access("read", fork.parent_id)).allowed:
                agents.append(fork.parent_id)
    return agents


def _has_versions(record: Any, versions: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint has these versions of some channels."""
    return bool(versions.items() <= record.value.get("channel_versions", {}).items())


async def _read_copied(
    client: AsyncStatehouse, graph: GraphKeys, parent_id: str | None, versions: Mapping[str, Any]
) -> Any:
    """Return the record that `update_state(as_node="__copy__")` has copied, or None if it is gone.

    LangGraph makes the copy a sibling of that checkpoint, and does not name it. It has these
    versions, and is usually the next one after their parent.
    """
    after = graph.checkpoint(parent_id) if parent_id else ""
    while True:
        scan = Scan(graph.thread, graph.checkpoints, _SIBLING_BATCH_SIZE, after=after)
        (records,) = await client.read(scan)
        for record in records:
            if _has_versions(record, versions):
                return record
        if len(records) < _SIBLING_BATCH_SIZE:
            return None
        after = records[-1].key
