"""The base of the decoders for frameworks that store a conversation as a list of JSON items.

Each item has a key of its own, and the keys sort in the order of the conversation. A subclass says
where the items are and which step one item is. This module does the paging, shows erased items as
placeholders, and finds where runs start.
"""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple, cast
from urllib.parse import unquote

from statehouse._values.layouts import check_layout
from statehouse._values.names import NAMES, is_shortened
from statehouse.conversations._decoding.decoders import Decoder
from statehouse.conversations._decoding.source import Rows, Source
from statehouse.conversations._formats import originals
from statehouse.conversations._formats.content import (
    MALFORMED_ERRORS,
    as_dict,
    decoded,
    plain,
    unreadable,
)
from statehouse.conversations.model import (
    INPUT,
    AbandonedBranch,
    Conversation,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
)
from statehouse.models.events import ReplayEvent
from statehouse.models.state import StateResult

_OPENING_ITEMS: Final = 12
"""How many items to read for a title. Instructions and greetings may precede the question."""


class Entry(NamedTuple):
    """A stored item.

    Attributes:
        row: Its key and commit.
        item: Its JSON value, or a `Placeholder` if that cannot be read.
    """

    row: StateResult
    item: Any

    @classmethod
    def unreadable(cls, key: str, commit_ts: int, placeholder: Placeholder) -> "Entry":
        """Return the entry for an item whose row cannot be read."""
        row = StateResult(value=None, version=0, commit_ts=commit_ts, exists=False, key=key)
        return cls(row=row, item=placeholder)


class EntryPage(NamedTuple):
    """The entries of one page of the current branch.

    Attributes:
        entries: The entries, oldest first.
        earlier: The cursor of the previous page, if there is one.
        before: The cursor with which this page was read, unless it is the latest.
        limit: The limit with which it was read.
    """

    entries: list[Entry]
    earlier: str | None
    before: str | None
    limit: int | None


class EntryBranch(NamedTuple):
    """Abandoned entries, and the key of the entry that they follow; "" if the page lacks that."""

    after: str
    entries: list[Entry]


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

    def original(self, key: str, item: dict[str, Any]) -> Any:
        """Return an item for a customer's copy: without credentials and other users' data."""
        return self.redacted(key, item)

    async def resume_path(self, source: Source, key: str, commit_keys: Sequence[str]) -> str | None:
        """Return the conversation to which the commit at `source` added an item, if known."""
        return self.path_of(key)

    async def page(
        self, source: Source, path: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], str | None]:
        """Return the entries of a page, oldest first, and the cursor of the previous page."""
        entries, has_earlier = await self.scan(source, self.items_prefix(path), limit, before)
        earlier_cursor = entries[0].row.key if has_earlier else None
        return entries, earlier_cursor

    async def abandoned_entries(
        self, source: Source, path: str, page: EntryPage
    ) -> list[EntryBranch]:
        """Return the abandoned branches of a page, if the framework has any."""
        return []

    async def entries_left_out(
        self, source: Source, path: str, page: EntryPage
    ) -> list[EntryBranch]:
        """Implement `abandoned_entries` for a `page` that leaves them out of what it scanned."""
        # A page without a previous one may have been extended beyond its limit.
        limit = None if page.earlier is None else page.limit
        stored, _ = await self.scan(source, self.items_prefix(path), limit, page.before)
        current_keys = {entry.row.key for entry in page.entries}
        branches: list[EntryBranch] = []
        after = ""
        for entry in stored:
            if entry.row.key in current_keys:
                after = entry.row.key
            elif branches and branches[-1].after == after:
                branches[-1].entries.append(entry)
            else:
                branches.append(EntryBranch(after, [entry]))
        return branches

    async def combine(self, source: Source, pairs: Sequence[tuple[Entry, Step]]) -> list[Step]:
        """Return the steps of consecutive entries, given the one that each has by itself."""
        return [step for _, step in pairs]

    def in_reading_order(self, steps: list[Step]) -> list[Step]:
        """Return a page's steps, which are in stored order, so that each run is in one piece."""
        return steps

    def name_results(self, steps: list[Step]) -> list[Step]:
        """Name each tool result after its call, among the steps that were read together."""
        named_steps = []
        tools_by_call_id: dict[str, str] = {}
        for step in steps:
            for message in step.messages:
                for call in message.tool_calls:
                    tools_by_call_id[call.id] = call.name
            messages = []
            for message in step.messages:
                if message.role == "tool" and not message.name:
                    message = replace(message, name=tools_by_call_id.get(message.tool_call_id, ""))
                messages.append(message)
            named_steps.append(replace(step, messages=tuple(messages)))
        return named_steps

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        """Add what is not stored in the items themselves."""
        return conversation

    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation."""
        entries, earlier = await self.page(source, path, limit, before)
        page = EntryPage(entries, earlier=earlier, before=before, limit=limit)
        conversation = await self.conversation_of(source, path, page)
        return await self.complete(source, conversation, entries, paths)

    async def read_with_abandoned(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation, with the branches that it has left."""
        entries, earlier = await self.page(source, path, limit, before)
        page = EntryPage(entries, earlier=earlier, before=before, limit=limit)
        branches = await self.abandoned_entries(source, path, page)
        conversation = await self.conversation_of(source, path, page, branches)
        return await self.complete(source, conversation, entries, paths)

    async def conversation_of(
        self, source: Source, path: str, page: EntryPage, branches: Sequence[EntryBranch] = ()
    ) -> Conversation:
        """Decode a page, without what `complete` adds."""
        steps = await self._steps_of(source, path, page.entries)
        messages: list[Message] = []
        for step in steps:
            messages.extend(step.messages)
        step_ids = _last_step_ids(page.entries, steps)
        abandoned = []
        for branch in branches:
            branch_steps = await self._steps_of(source, path, branch.entries)
            after = step_ids.get(branch.after, "")
            step_ids |= _last_step_ids(branch.entries, branch_steps, previous_id=after)
            if branch_steps:
                abandoned.append(AbandonedBranch.of(after, branch_steps))
        return Conversation(
            framework=self.framework,
            agent_id=source.agent_id,
            path=path,
            commit_ts=source.commit_ts,
            steps=tuple(steps),
            messages=tuple(messages),
            interrupts=_pending_interrupts(steps),
            earlier=page.earlier,
            abandoned=tuple(abandoned),
        )

    async def _steps_of(self, source: Source, path: str, entries: Sequence[Entry]) -> list[Step]:
        pairs = []
        for entry in entries:
            step = self._step_of(source, entry, path=path, resume_path=path)
            if step is not None:
                pairs.append((entry, step))
        steps = self.name_results(await self.combine(source, pairs))
        return _mark_runs(self.in_reading_order(steps))

    async def opening(self, source: Source, path: str) -> Sequence[Message]:
        """Return the messages of the first items."""
        (rows,) = await source.read(source.prefix(self.items_prefix(path), limit=_OPENING_ITEMS))
        messages: list[Message] = []
        for row in rows:
            step = self._step_of(source, Entry(row, read_value(row)), path=path, resume_path=None)
            if step is not None:
                messages.extend(step.messages)
        return messages

    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps that each commit recorded, given the keys that it wrote."""
        queries = []
        for commit_ts, keys in commits.items():
            for key in keys:
                if self.path_of(key) is not None:
                    queries.append(source.key(key, at=commit_ts))

        pairs_by_commit: dict[int, list[tuple[Entry, Step]]] = {}
        for query, row in zip(queries, await source.versions(queries), strict=True):
            commit_ts = cast("int", query.at)
            pair = await self._decode_write(source, query.key, commit_ts, row, commits[commit_ts])
            if pair is not None:
                pairs_by_commit.setdefault(commit_ts, []).append(pair)

        steps: list[Step] = []
        for pairs in pairs_by_commit.values():
            steps.extend(await self.combine(source, pairs))
        steps_by_commit: dict[int, list[Step]] = {}
        for step in _mark_runs(self.name_results(steps)):
            steps_by_commit.setdefault(step.commit_ts, []).append(step)
        return steps_by_commit

    async def _decode_write(
        self,
        source: Source,
        key: str,
        commit_ts: int,
        row: StateResult | Placeholder,
        commit_keys: Sequence[str],
    ) -> tuple[Entry, Step] | None:
        """Decode what a commit did to an item. A deletion is a step that removes its messages."""
        is_deletion = not isinstance(row, Placeholder) and not row.exists
        if is_deletion:
            (row,) = await source.get([source.key(key, at=commit_ts - 1)])
        if isinstance(row, Placeholder):
            entry = Entry.unreadable(key, commit_ts, row)
        else:
            entry = Entry(row=replace(row, commit_ts=commit_ts), item=read_value(row))

        resume_path = await self.resume_path(replace(source, commit_ts=commit_ts), key, commit_keys)
        step = self._step_of(source, entry, path=self.path_of(key) or "", resume_path=resume_path)
        if step is None:
            return None
        if is_deletion:
            step = Step(id=key, commit_ts=commit_ts, removed=step.messages, path=step.path)
        return entry, step

    async def scan(
        self, source: Source, prefix: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], bool]:
        """Return the last entries before a key, and whether there are earlier ones."""
        # Read backwards, and one row more than the page, to learn whether there are earlier ones.
        row_limit = None if limit is None else limit + 1
        query = source.prefix(prefix, limit=row_limit, reverse=True, after=before or "")
        (rows,) = await source.read(query)
        row_before_page = None
        if limit is not None and len(rows) > limit:
            row_before_page = rows.pop()

        entries = [Entry(row, read_value(row)) for row in rows]
        for row in await _erased_rows(source, prefix, after=row_before_page, before=before):
            if before is None or row.key < before:
                entries.append(Entry(row, Placeholder.of("erased")))
        entries.sort(key=lambda entry: entry.row.key)
        return entries, row_before_page is not None

    def _step_of(
        self, source: Source, entry: Entry, *, path: str, resume_path: str | None
    ) -> Step | None:
        """Return the step of one entry, or None if it is bookkeeping.

        The step has a resume point only if `resume_path` names the conversation to resume.
        """
        resume = None
        if resume_path is not None:
            resume = self.resume_point(source.agent_id, resume_path, entry)
        base_step = Step(
            id=entry.row.key,
            commit_ts=entry.row.commit_ts,
            started_at=entry.row.committed_at,
            ended_at=entry.row.committed_at,
            path=path,
            resume=resume,
        )
        if isinstance(entry.item, dict):
            step = self.step(entry.item, base_step)
        elif isinstance(entry.item, Placeholder):
            step = replace(base_step, messages=(unreadable(entry.item),))
        else:
            step = replace(base_step, messages=(unreadable(Placeholder.of("malformed")),))
        if step is None:
            return None
        messages = []
        for message in step.messages:
            messages.append(replace(message, commit_ts=entry.row.commit_ts, step_id=step.id))
        if messages and isinstance(entry.item, dict) and originals.are_kept():
            messages[0] = originals.with_original(messages[0], self.original(step.id, entry.item))
        return replace(step, messages=tuple(messages))


async def last_name(source: Source) -> str:
    """Return the last of the names in an agent id such as `<framework>/<app>/<session>`."""
    segment = source.agent_id.rpartition("/")[2]
    if not is_shortened(segment):
        return unquote(segment)
    # A name that is too long for an agent id is stored in full under `NAMES`.
    (row,) = await source.read(source.key(NAMES))
    name = as_dict(row.value).get(segment)
    return name if isinstance(name, str) else segment


def read_value(row: StateResult) -> Any:
    """Return the JSON value in a row, or a `Placeholder` if it is malformed."""
    try:
        check_layout(row.key, row.attachment)
        return plain(decoded(row.value))
    except MALFORMED_ERRORS:
        return Placeholder.of("malformed")


async def events_of_page(
    source: Source, prefix: str, *, since: int | None, before: str | None
) -> list[ReplayEvent]:
    """Return the commits that wrote items, from `since` up to the one that wrote the key `before`.

    Items are written in the order of their keys. So these commits wrote all items of the page, and
    their number does not depend on how long the conversation went on afterwards.
    """
    if before is not None:
        for row in await source.records([source.key(before)]):
            if row.exists and row.commit_ts >= (since or 0):
                source = replace(source, commit_ts=row.commit_ts)
    return await source.events(prefix, since)


def _last_step_ids(
    entries: Sequence[Entry], steps: Sequence[Step], previous_id: str = ""
) -> dict[str, str]:
    """Return the id of each entry's step by key, or of the step before it if it has none."""
    step_ids = {step.id for step in steps}
    last_ids = {}
    for entry in entries:
        if entry.row.key in step_ids:
            previous_id = entry.row.key
        last_ids[entry.row.key] = previous_id
    return last_ids


async def _erased_rows(
    source: Source, prefix: str, *, after: StateResult | None, before: str | None
) -> Rows:
    """Return the erased rows that follow a row, each with the commit that wrote its value.

    A scan skips erased rows, so they are found in the events.
    """
    events_by_key = {}
    since = after.commit_ts if after else None
    for event in await events_of_page(source, prefix, since=since, before=before):
        for operation in event.operations:
            if operation.erased and (after is None or operation.key > after.key):
                events_by_key[operation.key] = event
    # Leave out the items that were deleted before they were erased, or written again since.
    current_rows = await source.records([source.key(key) for key in events_by_key])
    rows = []
    for row in await source.erased(current_rows):
        event = events_by_key[row.key]
        rows.append(replace(row, commit_ts=event.commit_ts, committed_at=event.committed_at))
    return rows


def _mark_runs(steps: list[Step]) -> list[Step]:
    """Return the steps with `starts_run`, `has_input` and `ends_run` set."""
    marked = []
    previous = None
    for step in steps:
        has_question = any(item.role == "user" and not item.is_internal for item in step.messages)
        step = replace(
            step,
            starts_run=_starts_run(step, previous),
            has_input=step.has_input or has_question,
            ends_run=False if step.ends_run is None and _awaits_reply(step) else step.ends_run,
        )
        marked.append(step)
        previous = step
    return marked


def _awaits_reply(step: Step) -> bool:
    """Return whether a model or a tool has yet to respond to a step's last message.

    A run can also end with a tool's result. But unless the decoder knows that, it looks just like
    one that failed or is still running, whose result was only for the model.
    """
    if step.output is not None:
        return False
    hosted_call_ids = set()
    for message in reversed(step.messages):
        if message.role == "tool" and message.is_internal:
            hosted_call_ids.add(message.tool_call_id)
        elif message.role == "assistant":
            return any(call.id not in hosted_call_ids for call in message.tool_calls)
        elif message.role in ("user", "tool") or message.is_error:
            return True
    return False


def _starts_run(step: Step, previous: Step | None) -> bool:
    """Return whether a step is the first of a call to the framework.

    If the framework stores run ids, a run starts where the id changes. It also starts at an input,
    because a run that is resumed keeps its id.

    Otherwise the rule is that a run starts at the first of consecutive inputs, because one call can
    pass several messages. For example, the items system, user, assistant, user, assistant are two
    runs, which start at the first and the fourth.
    """
    is_input = step.name == INPUT
    if previous is None:
        return is_input
    if step.run_id and previous.run_id:
        return is_input or step.run_id != previous.run_id
    return is_input and previous.name != INPUT


def _pending_interrupts(steps: list[Step]) -> tuple[Interrupt, ...]:
    """Return the interrupts that no later input responds to."""
    pending: dict[str, Interrupt] = {}
    for step in steps:
        if step.name == INPUT:
            # A response is a tool result whose call id is that of the interrupt.
            for message in step.messages:
                pending.pop(message.tool_call_id, None)
        for interrupt in step.interrupts:
            pending[interrupt.id] = interrupt
    return tuple(pending.values())
