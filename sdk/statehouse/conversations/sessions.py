"""The base of the decoders for frameworks that store a conversation as a list of JSON items."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from statehouse._values.layouts import check_layout
from statehouse._values.names import NAMES, is_shortened
from statehouse.conversations.content import MALFORMED_ERRORS, decoded, plain, unreadable
from statehouse.conversations.decoders import Decoder
from statehouse.conversations.model import Conversation, Message, Placeholder, ResumePoint, Step
from statehouse.conversations.source import Rows, Source
from statehouse.models.state import StateResult

_OPENING_ITEMS: Final = 12


class Entry(NamedTuple):
    """A stored item. It is a `Placeholder` if it cannot be read."""

    row: StateResult
    item: Any


class SessionDecoder(Decoder):
    """A `Decoder` for a list of JSON items under a key prefix. Each item is in at most one step."""

    @abstractmethod
    def items_prefix(self, path: str) -> str:
        """Return the key prefix of a conversation's items."""

    @abstractmethod
    def step(self, item: dict[str, Any], base_step: Step) -> Step | None:
        """Fill in the step for an item, or return None if it is bookkeeping."""

    @abstractmethod
    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        """Return where to fork to resume after an entry. Its commit may include later entries."""

    def path_of(self, key: str) -> str | None:
        """Return the conversation of an item's key, or None for any other key."""
        return "" if key.startswith(self.items_prefix("")) else None

    async def resume_path(self, source: Source, key: str, commit_keys: Sequence[str]) -> str | None:
        """Return the conversation to which the commit at `source` added an item, if known."""
        return self.path_of(key)

    async def page(
        self, source: Source, path: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], str | None]:
        """Return the entries of a page, oldest first, and the cursor of the previous page."""
        entries, has_earlier = await self.scan(source, self.items_prefix(path), limit, before)
        return entries, entries[0].row.key if has_earlier else None

    async def combine(self, source: Source, pairs: Sequence[tuple[Entry, Step]]) -> list[Step]:
        """Return the steps of consecutive entries, given the one that each has by itself."""
        return [step for _, step in pairs]

    def in_reading_order(self, steps: list[Step]) -> list[Step]:
        """Return a page's steps, which are in stored order, so that each run is in one piece."""
        return steps

    def name_results(self, steps: list[Step]) -> list[Step]:
        """Name each tool result after its call, among the steps that were read together."""
        named: list[Step] = []
        tools: dict[str, str] = {}
        for step in steps:
            tools |= {call.id: call.name for item in step.messages for call in item.tool_calls}
            messages = tuple(
                replace(message, name=tools.get(message.tool_call_id, ""))
                if message.role == "tool" and not message.name
                else message
                for message in step.messages
            )
            named.append(replace(step, messages=messages))
        return named

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        """Add what is not stored in the items themselves."""
        return conversation

    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation."""
        entries, earlier_cursor = await self.page(source, path, limit, before)
        pairs = [
            (entry, step) for entry in entries if (step := self._step_of(source, path, entry, path))
        ]
        steps = self.name_results(await self.combine(source, pairs))
        steps = _mark_runs(self.in_reading_order(steps))
        conversation = Conversation(
            self.framework,
            source.agent_id,
            path,
            source.commit_ts,
            steps=tuple(steps),
            messages=tuple(message for step in steps for message in step.messages),
            interrupts=tuple(_pending_interrupts(steps)),
            earlier=earlier_cursor,
        )
        return await self.complete(source, conversation, entries, paths)

    async def opening(self, source: Source, path: str) -> Sequence[Message]:
        """Return the messages of the first items."""
        (rows,) = await source.read(source.prefix(self.items_prefix(path), limit=_OPENING_ITEMS))
        steps = (self._step_of(source, path, Entry(row, read_value(row)), None) for row in rows)
        return [message for step in steps if step for message in step.messages]

    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps that each commit recorded, given the keys that it wrote."""
        item_writes = [
            (key, at)
            for at, keys in commits.items()
            for key in keys
            if self.path_of(key) is not None
        ]
        rows = await source.versions([source.key(*item) for item in item_writes])
        pairs: dict[int, list[tuple[Entry, Step]]] = {}
        for (key, at), row in zip(item_writes, rows, strict=True):
            is_deleted = not isinstance(row, Placeholder) and not row.exists
            if is_deleted:
                (row,) = await source.get([source.key(key, at - 1)])
            if isinstance(row, Placeholder):
                entry = Entry(StateResult(None, 0, at, False, key), row)
            else:
                entry = Entry(replace(row, commit_ts=at), read_value(row))
            resume_path = await self.resume_path(replace(source, commit_ts=at), key, commits[at])
            step = self._step_of(source, self.path_of(key) or "", entry, resume_path)
            if step is not None and is_deleted:
                step = Step(key, at, removed=step.messages, path=step.path)
            if step is not None:
                pairs.setdefault(at, []).append((entry, step))
        steps = [step for group in pairs.values() for step in await self.combine(source, group)]
        by_commit: dict[int, list[Step]] = {}
        for step in _mark_runs(self.name_results(steps)):
            by_commit.setdefault(step.commit_ts, []).append(step)
        return by_commit

    async def scan(
        self, source: Source, prefix: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], bool]:
        """Return the last entries before a key, and whether there are earlier ones."""
        page: dict[str, Any] = {
            "limit": limit and limit + 1,
            "reverse": True,
            "after": before or "",
        }
        (rows,) = await source.read(source.prefix(prefix, **page))
        boundary = rows.pop() if limit is not None and len(rows) > limit else None
        entries = [Entry(row, read_value(row)) for row in rows]
        entries += [
            Entry(row, Placeholder.of("erased"))
            for row in await _erased_rows(source, prefix, boundary)
            if before is None or row.key < before
        ]
        return sorted(entries, key=lambda entry: entry.row.key), boundary is not None

    def _step_of(
        self, source: Source, path: str, entry: Entry, resume_path: str | None
    ) -> Step | None:
        row, item = entry
        resume = (
            None if resume_path is None else self.resume_point(source.agent_id, resume_path, entry)
        )
        base_step = Step(
            row.key,
            row.commit_ts,
            started_at=row.committed_at,
            ended_at=row.committed_at,
            path=path,
            resume=resume,
        )
        if isinstance(item, dict):
            step = self.step(item, base_step)
        else:
            placeholder = item if isinstance(item, Placeholder) else Placeholder.of("malformed")
            step = replace(base_step, messages=(unreadable(placeholder),))
        if step is None:
            return None
        origin: dict[str, Any] = {"commit_ts": row.commit_ts, "step_id": step.id}
        return replace(
            step, messages=tuple(replace(message, **origin) for message in step.messages)
        )


async def last_name(source: Source) -> str:
    """Return the last of the names in an agent id such as `<framework>/<app>/<session>`."""
    segment = source.agent_id.rpartition("/")[2]
    if not is_shortened(segment):
        return unquote(segment)
    (row,) = await source.read(source.key(NAMES))
    name = row.value.get(segment) if isinstance(row.value, dict) else None
    return name if isinstance(name, str) else segment


def read_value(row: StateResult) -> Any:
    """Return the JSON value in a row."""
    try:
        check_layout(row.key, row.attachment)
        return plain(decoded(row.value))
    except MALFORMED_ERRORS:
        return Placeholder.of("malformed")


async def _erased_rows(source: Source, prefix: str, boundary: StateResult | None) -> Rows:
    """Return the erased rows after the row `boundary`. Scans skip them, so read the events."""
    events = await source.events(prefix, boundary.commit_ts if boundary else None)
    events_by_key = {
        operation.key: event
        for event in events
        for operation in event.operations
        if operation.erased and (boundary is None or operation.key > boundary.key)
    }
    rows = await source.erased(await source.records([source.key(key) for key in events_by_key]))
    origins = [events_by_key[row.key] for row in rows]
    return [
        replace(row, commit_ts=event.commit_ts, committed_at=event.committed_at)
        for row, event in zip(rows, origins, strict=True)
    ]


def _mark_runs(decoded_steps: list[Step]) -> list[Step]:
    """Mark where runs start."""
    steps: list[Step] = []
    for step in decoded_steps:
        if steps and step.run_id and steps[-1].run_id:
            # An input always starts a run, even if the id is unchanged because the run was resumed.
            starts_run = step.run_id != steps[-1].run_id or step.name == "input"
        else:
            starts_run = step.name == "input" and not (steps and steps[-1].name == "input")
        steps.append(replace(step, starts_run=starts_run))
    return steps


def _pending_interrupts(steps: list[Step]) -> list[Any]:
    """Return the interrupts that no later input responds to."""
    pending: dict[str, Any] = {}
    for step in steps:
        for message in step.messages if step.name == "input" else ():
            pending.pop(message.tool_call_id, None)
        pending |= {interrupt.id: interrupt for interrupt in step.interrupts}
    return list(pending.values())
