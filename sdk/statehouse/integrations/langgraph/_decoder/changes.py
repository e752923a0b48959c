"""Finds how a message list changed between two checkpoints, reading as little of it as possible.

A list is stored in one of three ways: as a complete value split into chunks; as a pointer into a
transcript; or, for a `DeltaChannel`, as periodic snapshots plus the writes after each.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import dropwhile, takewhile
from typing import Any, Final

from statehouse.conversations._formats.content import MALFORMED_ERRORS, as_dict, unreadable
from statehouse.conversations.model import Message, Placeholder
from statehouse.integrations.langgraph._decoder.functional import PREVIOUS, split_messages
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader, Task
from statehouse.integrations.langgraph._decoder.serialization import (
    TRANSCRIPT,
    is_removal,
    loads,
    loads_item,
    message_of,
    overwrite_of,
    split_items,
    written_items,
)
from statehouse.integrations.langgraph._format.chunks import (
    CHUNK_BYTES_MAX,
    SHORT_CHUNKS_MAX,
    chunk_count,
)
from statehouse.integrations.langgraph._format.layout import WHOLE_CHECKPOINT, unpack_records
from statehouse.models.state import Preview

_REMOVE_ALL: Final = "__remove_all__"
_OPENING_CHUNKS: Final = 4
_END_MESSAGES: Final = 16
_FIRST_LOOKBACK: Final = 64
"""How many checkpoints to search at first for the start of a delta channel's value."""

Edge = tuple[Checkpoint | None, Checkpoint]
"""A checkpoint's parent, and the checkpoint."""


@dataclass(frozen=True, slots=True)
class Change:
    """The messages `old` at the end of a list were replaced by `new`. They may overlap."""

    old: list[Message] = field(default_factory=list)
    new: list[Message] = field(default_factory=list)
    is_reset: bool = False
    """Whether the old list is unknown, and `new` is the whole new one."""


class MessageChannel:
    """The channel that holds a graph's messages. `decode` converts each one.

    With `additions_only`, a change of a `DeltaChannel` may lack old messages that it removed, and
    the ids that a snapshot gave to the others. Finding those takes the whole list. With
    `trusts_writes`, removals are found, but an append is not compared with a snapshot.
    """

    def __init__(
        self,
        reader: GraphReader,
        name: str,
        decode: Callable[[Any], Message] = message_of,
        *,
        additions_only: bool = False,
        trusts_writes: bool = False,
    ) -> None:
        self._trusts_writes = trusts_writes or additions_only
        self.additions_only = additions_only
        self.name = name
        self._reader = reader
        self._decode = decode
        self._decoded_messages: dict[bytes, Message] = {}
        self._known_ids: set[str] = set()
        """The ids of the messages seen so far. A later write with such an id is an edit."""
        self._tail: list[Message] = []
        """The end of the list, as far as the changes so far show it."""
        self._edited_in_place: set[str] = set()
        """The checkpoints whose list differs from their parent's, under the same version."""
        self._ends: dict[str, list[Message]] = {}
        """By checkpoint, its last few messages, as far as the changes so far show them."""

    async def changes(self, edges: Sequence[Edge]) -> list[Change]:
        """Return the change between each checkpoint and its parent."""
        await self._find_edits_in_place(edges)
        changed_checkpoints = []
        for parent, child in edges:
            if self._has_changed(parent, child) and not await self._skips_snapshots(parent, child):
                changed_checkpoints += [item for item in (parent, child) if item]
        await self._reader.chunk_previews(
            [
                (key, checkpoint.commit_ts)
                for checkpoint in changed_checkpoints
                if self.name in checkpoint.descriptors
                for key in self._reader.chunk_keys(
                    checkpoint, self.name, max(self._chunk_count(checkpoint) - 3, 0)
                )
            ]
        )
        changes, is_lost = [], False
        for edge in edges:
            if is_lost and await self._is_stored_again(edge[1]):
                change = Change([], await self.messages(edge[1]), is_reset=True)
                is_lost = False
            else:
                change = await self._change(*edge) if self._has_changed(*edge) else Change()
                is_lost = is_lost or any(map(_is_trimmed, change.new))
            changes.append(change)
            self._note_end(*edge, change)
            self._known_ids.update(message.id for message in change.new)
            kept_count = 0 if change.is_reset else max(len(self._tail) - len(change.old), 0)
            self._tail[kept_count:] = change.new
        return changes

    async def last_message(self, checkpoint: Checkpoint) -> Message | None:
        """Return the last message of a checkpoint, if `changes` has come across it.

        With `additions_only` it is read otherwise, because the steps may then lack a removal.
        """
        messages = self._ends.get(checkpoint.id)
        if not messages and self.additions_only:
            messages = self._ends[checkpoint.id] = await self.messages(checkpoint)
        return messages[-1] if messages else None

    def _note_end(self, parent: Checkpoint | None, child: Checkpoint, change: Change) -> None:
        before = self._ends.get(parent.id, []) if parent and not change.is_reset else []
        kept = before[: max(len(before) - len(change.old), 0)]
        self._ends[child.id] = (kept + change.new)[-_END_MESSAGES:]

    async def _find_edits_in_place(self, edges: Sequence[Edge]) -> None:
        """Find the nodes that assigned to a message, as the guardrail in LangChain's guide does.

        The channel keeps its version then, but any change rewrites the list's last chunk.
        """
        children, keys = [], []
        for parent, child in edges:
            if parent is None or child.source != "loop" or self._has_changed(parent, child):
                continue
            if all(self._is_array(item) and self._chunk_count(item) for item in (parent, child)):
                children.append(child)
                for item in (parent, child):
                    (key,) = self._reader.chunk_keys(item, self.name, self._chunk_count(item) - 1)
                    keys.append((key, item.commit_ts))
        chunks = await self._reader.chunk_previews(keys)
        for child, old, new in zip(children, chunks[::2], chunks[1::2], strict=True):
            if isinstance(new, Placeholder):
                continue
            if isinstance(old, Placeholder) or (old.key, old.commit_ts) != (new.key, new.commit_ts):
                self._edited_in_place.add(child.id)

    async def pending_change(self, checkpoint: Checkpoint, task: Task) -> Change:
        """Return the change that a task's writes will make once a checkpoint applies them."""
        writes, items = task.values(self.name), task.messages(self.name)
        if self.name == PREVIOUS and writes:
            return Change(await self.messages(checkpoint), split_messages(writes[-1])[0])
        # A subgraph returns all messages, not only the new ones.
        needs_list = len(items) > 1 or any(map(is_removal, items))
        needs_list = needs_list or any(overwrite_of(value) is not None for value in writes)
        old = await self.messages(checkpoint) if needs_list else []
        by_id = {message.id or object(): message for message in old}
        self._apply_writes(by_id, [task])
        return Change(old, list(by_id.values()))

    async def opening(self, checkpoint: Checkpoint) -> list[Message]:
        """Return the first messages of a checkpoint. Of a long list, only the start is read."""
        if not self._is_array(checkpoint):
            return await self.messages(checkpoint)
        keys = self._reader.chunk_keys(checkpoint, self.name)[:_OPENING_CHUNKS]
        chunks = await self._reader.chunks([(key, checkpoint.commit_ts) for key in keys])
        return self._items(chunks, checkpoint)

    def _has_changed(self, parent: Checkpoint | None, child: Checkpoint) -> bool:
        if child.id in self._edited_in_place:
            return True
        version = child.versions.get(self.name)
        return parent is None or version is None or version != parent.versions.get(self.name)

    async def _is_stored_again(self, checkpoint: Checkpoint) -> bool:
        """Whether a list can be read although its ancestors' cannot, as a branch rewrites it."""
        if self.name in checkpoint.descriptors:
            if await self._trimmed_placeholder(checkpoint):
                return False
        elif self.name not in checkpoint.restored_seeds:
            return False
        # Retention may have trimmed the copy too, or only the first chunks of a snapshot.
        return not any(map(_is_trimmed, await self.messages(checkpoint)))

    async def _change(self, parent: Checkpoint | None, child: Checkpoint) -> Change:
        if parent is not None and await self._skips_snapshots(parent, child):
            appended = await self._delta_change(parent)
            if appended is not None:
                return appended
        if placeholder := child.loss or await self._trimmed_placeholder(child):
            return Change([], [unreadable(placeholder, child.id)], is_reset=True)
        if parent is not None and (parent.loss or await self._trimmed_placeholder(parent)):
            return Change([], await self.messages(child), is_reset=True)
        change = None
        if parent is not None:
            if child.rebuilds(self.name):
                # `update_state` mostly edits a message, which may be from before the first edge.
                if child.source != "update":
                    change = await self._delta_change(parent)
            elif self._is_array(parent) and self._is_array(child):
                change = await self._chunk_change(parent, child)
            elif self.name != PREVIOUS:
                change = await self._transcript_change(parent, child)
        return change or Change(await self.messages(parent), await self.messages(child))

    async def _trimmed_placeholder(self, checkpoint: Checkpoint) -> Placeholder | None:
        """Return a placeholder if retention removed the end of a checkpoint's list."""
        if self.name not in checkpoint.descriptors:
            return None
        for chunk in await self._previews(checkpoint, max(self._chunk_count(checkpoint) - 1, 0)):
            if isinstance(chunk, Placeholder) and chunk.reason == "trimmed":
                return chunk
        return None

    async def messages(self, checkpoint: Checkpoint | None) -> list[Message]:
        """Return all messages of a checkpoint."""
        if checkpoint is None:
            return []
        if checkpoint.rebuilds(self.name):
            return await self._rebuild(checkpoint)
        (value,) = await self._reader.values([(checkpoint, self.name)])
        if value is None and checkpoint.metadata_loss and checkpoint.unlisted:
            value = checkpoint.metadata_loss  # The messages may be in a delta channel.
        if isinstance(value, Placeholder):
            return [unreadable(value, f"{checkpoint.versions.get(self.name, checkpoint.id)}")]
        if pointer := _transcript_pointer(value):
            return await self._transcript(*pointer, after=0, at=checkpoint.commit_ts)
        if self.name == PREVIOUS:
            return split_messages(value)[0]
        items = value if isinstance(value, list) else written_items(value)
        return [self._decode(item) for item in items]

    # -- Chunks

    def _is_array(self, checkpoint: Checkpoint) -> bool:
        return checkpoint.is_array(self.name)

    def _chunk_count(self, checkpoint: Checkpoint) -> int:
        return chunk_count(checkpoint.descriptors[self.name])

    async def _chunk_change(self, parent: Checkpoint, child: Checkpoint) -> Change:
        """Decode only the chunks after the last one that both lists share.

        Changing a chunk rewrites all later ones, so the chunks before a shared one are shared too.
        Chunk boundaries fall between two items, except after a chunk of the maximum size.
        A shared chunk is not read in full: the first checkpoint of a branch stores the whole list
        again, in as few chunks as possible.
        """
        end, width = min(self._chunk_count(parent), self._chunk_count(child)), 2
        while True:
            start = max(end - width, 0)
            old, new = await self._previews(parent, start), await self._previews(child, start)
            shared_chunk_ends = [
                index + 1
                for index, (before, after) in enumerate(zip(old, new, strict=False))
                if not isinstance(before, Placeholder)
                and not isinstance(after, Placeholder)
                and (before.key, before.commit_ts) == (after.key, after.commit_ts)
                and _size_bytes(before.value) != CHUNK_BYTES_MAX
            ]
            if shared_chunk_ends or not start:
                first_changed = start + max(shared_chunk_ends, default=0)
                return Change(
                    self._items(await self._chunks(parent, first_changed), parent),
                    self._items(await self._chunks(child, first_changed), child),
                )
            # Most often, the writer has merged its last short chunks.
            width = SHORT_CHUNKS_MAX + 2 if width < SHORT_CHUNKS_MAX else width * 8

    async def _previews(self, checkpoint: Checkpoint, start: int) -> list[Any]:
        keys = self._reader.chunk_keys(checkpoint, self.name, start)
        return await self._reader.chunk_previews([(key, checkpoint.commit_ts) for key in keys])

    async def _chunks(self, checkpoint: Checkpoint, start: int) -> list[Any]:
        keys = self._reader.chunk_keys(checkpoint, self.name, start)
        return await self._reader.chunks([(key, checkpoint.commit_ts) for key in keys])

    def _items(self, chunks: list[Any], checkpoint: Checkpoint) -> list[Message]:
        """Decode chunks that begin between two items, as far as they are readable."""
        readable = list(takewhile(lambda chunk: not isinstance(chunk, Placeholder), chunks))
        placeholder = chunks[len(readable)] if len(readable) < len(chunks) else None
        messages, kind = [], checkpoint.descriptors[self.name].kind
        try:
            for item in split_items(b"".join(chunk.value for chunk in readable)):
                if item not in self._decoded_messages:
                    self._decoded_messages[item] = self._decode(loads_item(kind, item))
                messages.append(self._decoded_messages[item])
        except IndexError:
            placeholder = placeholder or Placeholder.of("malformed")
        return messages + ([unreadable(placeholder, checkpoint.id)] if placeholder else [])

    # -- Transcripts

    async def _transcript_change(self, parent: Checkpoint, child: Checkpoint) -> Change | None:
        if self._is_array(parent) or self._is_array(child):
            return None
        if WHOLE_CHECKPOINT in child.descriptors:
            return None
        values = await self._reader.values([(parent, self.name), (child, self.name)])
        old, new = map(_transcript_pointer, values)
        if not (old and new and old[0] == new[0] and old[1] <= new[1]):
            return None
        return Change([], await self._transcript(*new, after=old[1], at=child.commit_ts))

    async def _transcript(self, name: str, head: int, *, after: int, at: int) -> list[Message]:
        """Return the entries after a position up to `head`, including inherited ones."""
        source, entries, visited, last = self._reader.source, dict[int, Message](), set(), head
        while last > after and name not in visited:
            visited.add(name)
            key = self._reader.keys.transcript(name)
            # Each checkpoint starts a new key, named by the position of its first entry.
            page = {"after": f"{key}/{after:010}~"}
            (rows,) = await source.scan([source.prefix(f"{key}/", at, **page)])
            if isinstance(rows, Placeholder):
                return [unreadable(rows, f"{name}/{head}")]
            decoded = _entries(rows, self._decode)
            entries |= {number: item for number, item in decoded if after < number <= last}
            if len(entries) == head - after:
                break
            (record,) = await source.get([source.key(key, at)])
            match None if isinstance(record, Placeholder) else record.value:
                case {"fork": [str(name), int(position)]}:
                    last = min(last, position)
        messages, previous = [], after
        for number in [*sorted(entries), head + 1]:
            if number > previous + 1:
                messages.append(unreadable(Placeholder.of("erased"), f"entry {previous + 1}"))
            messages += [entries[number]] if number in entries else []
            previous = number
        return messages

    # -- Delta channels

    async def _delta_change(self, parent: Checkpoint) -> Change | None:
        """Return the change if it can be taken from the writes, without the whole list."""
        (tasks,) = await self._reader.tasks([parent])
        writes = [value for task in tasks for value in task.values(self.name)]
        items = [item for value in writes for item in written_items(value)]
        if self._is_cleared_by(tasks):
            return None
        if any(map(is_removal, items)) and not self.additions_only:
            return None
        messages = [self._decode(item) for item in items if not is_removal(item)]
        ids = [message.id for message in messages if message.id]
        is_new = self._known_ids.isdisjoint(ids) and len(set(ids)) == len(ids)
        if is_new:
            # A guardrail removes a recent message, which then must not count as the answer.
            removed_ids = {self._decode(item).id for item in items if is_removal(item)}
            if not removed_ids:
                return Change([], messages)
            old = list(dropwhile(lambda message: message.id not in removed_ids, self._tail))
            return Change(old, [item for item in (*old, *messages) if item.id not in removed_ids])
        if self.additions_only and not any(map(is_removal, items)):
            return self._edit_of_tail(messages)
        return None

    def _edit_of_tail(self, written: list[Message]) -> Change | None:
        """Return the change if the writes only edit recent messages and add results of tools.

        An approval does that: it writes the message with the calls again, and a result for each
        rejected one. Any other unknown message may be an edit of one from before the first edge.
        """
        positions = {message.id: index for index, message in enumerate(self._tail) if message.id}
        edited = [positions[message.id] for message in written if message.id in positions]
        others = [message for message in written if message.id not in positions]
        if not edited or any(message.role != "tool" for message in others):
            return None
        old = self._tail[min(edited) :]
        by_id = {message.id or object(): message for message in (*old, *written)}
        return Change(old, list(by_id.values()))

    async def _skips_snapshots(self, parent: Checkpoint | None, child: Checkpoint) -> bool:
        """Return whether to take a change from the writes, even if either end is a snapshot."""
        if not self._trusts_writes or parent is None or parent.loss or child.source != "loop":
            return False
        if child.rebuilds(self.name):
            return True
        # With `durability="exit"`, the writes of a run that ends in a snapshot are not stored.
        (tasks,) = await self._reader.tasks([parent])
        return parent.rebuilds(self.name) and child.step == parent.step + 1 and bool(tasks)

    def _is_cleared_by(self, tasks: Sequence[Task]) -> bool:
        """Return whether some tasks replace the whole list."""
        for task in tasks:
            if any(overwrite_of(value) is not None for value in task.values(self.name)):
                return True
            for item in task.messages(self.name):
                if is_removal(item) and self._decode(item).id == _REMOVE_ALL:
                    return True
        return False

    async def _since_last_clear(self, checkpoint: Checkpoint) -> list[list[Task]] | None:
        """Return the tasks from the last that replaced the list, if no snapshot follows that."""
        count = _FIRST_LOOKBACK
        while True:
            chain = await self._reader.ancestry(checkpoint, count)
            tasks = await self._reader.tasks(chain[:-1])
            for index in reversed(range(len(tasks))):
                if self._is_cleared_by(tasks[index]):
                    return tasks[index:]
                if not chain[index].rebuilds(self.name):
                    return None
            if len(chain) < count:
                return None
            count *= 4

    async def since_snapshot(
        self, checkpoint: Checkpoint
    ) -> tuple[Checkpoint | None, list[Checkpoint]]:
        """Return the checkpoint with the last snapshot, if any, and the chain from there on."""
        count = _FIRST_LOOKBACK
        while True:
            chain = await self._reader.ancestry(checkpoint, count)
            snapshots = [index for index, item in enumerate(chain) if not item.rebuilds(self.name)]
            if snapshots or len(chain) < count:
                break
            count *= 8
        chain = chain[max(snapshots, default=0) :]
        if not snapshots:
            return None, chain
        return await self._reader.locate_seed(chain[0], self.name, chain[1:]), chain

    async def _rebuild(self, checkpoint: Checkpoint) -> list[Message]:
        """Apply the writes since the last snapshot as `add_messages` would."""
        # A thread that is summarized regularly need not be read back to its last snapshot.
        recent = await self._since_last_clear(checkpoint) if self.additions_only else None
        if recent is not None:
            kept: dict[Any, Message] = {}
            for tasks in recent:
                self._apply_writes(kept, tasks)
            return list(kept.values())
        seed, chain = await self.since_snapshot(checkpoint)
        messages = await self.messages(seed)
        if chain[0].loss:
            messages = [unreadable(chain[0].loss, chain[0].id)]
        by_id = {message.id or object(): message for message in messages}
        for tasks in await self._reader.tasks(chain[:-1]):
            self._apply_writes(by_id, tasks)
        return list(by_id.values())

    def _apply_writes(self, by_id: dict[Any, Message], tasks: Sequence[Task]) -> None:
        """Apply the writes of tasks to messages, as `add_messages` would."""
        for value in (value for task in tasks for value in task.values(self.name)):
            if overwrite_of(value) is not None:
                by_id.clear()
            for item in written_items(value):
                message = self._decode(item)
                if not is_removal(item):
                    by_id[message.id or object()] = message
                elif message.id == _REMOVE_ALL:
                    by_id.clear()
                else:
                    by_id.pop(message.id, None)


def _size_bytes(chunk: bytes | Preview) -> int:
    return chunk.size_bytes if isinstance(chunk, Preview) else len(chunk)


def _is_trimmed(message: Message) -> bool:
    return isinstance(message.text, Placeholder) and message.text.reason == "trimmed"


def _transcript_pointer(value: Any) -> tuple[str, int] | None:
    match as_dict(value).get(TRANSCRIPT):
        case [str(name), int(head)]:
            return name, head
    return None


def _entries(rows: list[Any], decode: Callable[[Any], Message]) -> list[tuple[int, Message]]:
    """Decode the entries of a transcript, with their positions. Unreadable ones are left out."""
    entries: list[tuple[int, Message]] = []
    for row in rows:
        try:
            for packed in unpack_records([row]):
                ids, values = packed.header["ids"], loads(packed.header["kind"], packed.data)
                if isinstance(values, Placeholder):
                    messages = [unreadable(values, str(message_id)) for message_id in ids]
                else:
                    messages = [decode(value) for value in values]
                entries += enumerate(messages, int(packed.key.rpartition("/")[2]))
        except MALFORMED_ERRORS:
            continue
    return entries
