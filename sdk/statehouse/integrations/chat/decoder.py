"""The decoder for chats."""

import json
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import groupby, takewhile
from typing import Any, ClassVar, Final

from statehouse._values.names import NAMES, is_shortened
from statehouse.conversations._decoding.pasted_code import Guard, decision_names
from statehouse.conversations._decoding.sessions import (
    Entry,
    EntryBranch,
    EntryPage,
    SessionDecoder,
    events_of_page,
    read_value,
)
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.approvals import pending_in, requests_in, responses_in
from statehouse.conversations._formats.content import as_dict, as_text
from statehouse.conversations._formats.formats import messages_of
from statehouse.conversations.model import (
    INPUT,
    Conversation,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
    Thread,
)
from statehouse.errors import InvalidRequestError, TrimmedError
from statehouse.integrations.chat.deleted import DeletedItem, deleted_items
from statehouse.integrations.chat.layout import (
    COMPACTED,
    FRAMEWORK,
    HAS_WRITES,
    ITEMS,
    Details,
    batch_of,
)
from statehouse.models.events import Metadata, ReplayEvent

_LOOKBACK_ITEMS: Final = (2, 16, 256)
"""How far to look for the call of a tool result, in each attempt."""

_Decoded = tuple[Entry, Step]


class ChatDecoder(SessionDecoder):
    """Decodes a `Chat`.

    Each message is a step, except for those of a step that read or wrote. That was recorded for
    them together, so attributing it to one of them would be a guess.
    """

    framework = FRAMEWORK
    turns_overlap = True
    resume_code_parts: ClassVar[dict[str, tuple[str, str]]] = {
        "": ("chat = Chat(", ", client)\nmessages = chat.messages()"),
        "typescript": (
            "const chat = new Chat(",
            ", client);\nconst messages = await chat.messages();",
        ),
    }
    """By `Details.language`."""

    def owns(self, agent_id: str, key: str) -> bool:
        return agent_id.startswith(f"{self.framework}/") and key.startswith(ITEMS)

    async def paths(self, source: Source) -> list[str]:
        if not self.owns(source.agent_id, ITEMS):
            return []
        entries, _ = await self.scan(source, ITEMS, 1, None)
        return [""] if entries else []

    def records_reads(self, commits: Sequence[ReplayEvent]) -> bool:
        """A chat records reads only if the application reaches its memories through steps."""
        for commit in commits:
            if HAS_WRITES in commit.metadata.extra:
                return True
            if any(read.observed for read in commit.reads or ()):
                return True
        return False

    def steps_wrote_other_keys(self, commit: Metadata) -> bool:
        """A load or a rollback also writes messages and other keys in one commit."""
        return HAS_WRITES in commit.extra

    async def thread_id(self, source: Source) -> str:
        if is_shortened(source.agent_id):
            (row,) = await source.read(source.key(NAMES))
            if isinstance(name := as_dict(row.value).get(source.agent_id), str):
                return name
        return source.agent_id.removeprefix(f"{self.framework}/")

    def items_prefix(self, path: str) -> str:
        return ITEMS

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        language = Details.of(entry.row.attachment).language
        code = self.resume_code_parts.get(language) or self.resume_code_parts[""]
        return ResumePoint(entry.row.commit_ts, agent_prefix=f"{self.framework}/", code_parts=code)

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        """Only the AI SDK gives a request an id that differs from its call's."""
        ids = [item.id for item in questions if item.id != as_dict(item.value).get("id")]
        if not ids:
            return ""
        names = decision_names("isApproved", len(ids))
        responses = "".join(
            f'  {{ type: "tool-approval-response", approvalId: {json.dumps(approval_id)},'
            f" approved: {name} }},\n"
            for approval_id, name in zip(ids, names, strict=True)
        )
        code = (
            f"const chat = new Chat({json.dumps(thread.thread_id)}, lease.client);\n"
            "const turn = chat.turn(); // Your tools read and write through it.\n"
            f'await turn.append([{{ role: "tool", content: [\n{responses}] }}]);\n'
            "const messages = await chat.messages();\n"
            "await generateText({ model, tools, messages, ...turn.hooks });\n"
            "await turn.finish();"
        )
        guard = Guard.of_typescript(source.commit_ts)
        comment = f"// Define {', '.join(names)} as true or false.\n"
        return comment + guard.around(source.agent_id, code)

    def step(self, item: dict[str, Any], base_step: Step) -> Step | None:
        messages = messages_of(item)
        decisions = {f"approval {name}": text for name, text in responses_in(item).items()}
        if messages == [Message("tool")] and isinstance(item.get("content"), list):
            # Without a decision either, it is a mark of the TypeScript package's `chatHandler`.
            return replace(base_step, name=INPUT, updates=decisions) if decisions else None
        if message_id := as_text(item.get("id")):
            own = -1 if messages[0].role == "tool" else 0
            messages[own] = replace(messages[own], id=message_id)
        is_input = all(message.role in ("user", "system") for message in messages)
        name = INPUT if is_input or item.get("type") == "mcp_approval_response" else ""
        step = replace(base_step, name=name, messages=tuple(messages), updates=decisions)
        requests = tuple(requests_in(item))
        return replace(step, status="interrupted", interrupts=requests) if requests else step

    async def page(
        self, source: Source, path: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], str | None]:
        """Extend a page that would begin in the middle of a step."""
        entries, earlier = await super().page(source, path, limit, before)
        if earlier is None or not Details.of(entries[0].row.attachment).in_step:
            return entries, earlier
        batch = source.prefix(batch_of(earlier), reverse=True, after=earlier)
        (rows,) = await source.read(batch)
        if not rows:
            return entries, earlier
        return await super().page(source, path, len(entries) + len(rows), before)

    async def abandoned_entries(
        self, source: Source, path: str, page: EntryPage
    ) -> list[EntryBranch]:
        """Return the messages that were deleted from the end, as by `pop` or a regeneration."""
        events = await _events_of(source, page)
        deleted = await deleted_items(
            source, events, page.entries, after=page.earlier, before=page.before
        )
        return _branches_of(deleted, page.entries)

    async def read_history(
        self,
        source: Source,
        limit: int,
        before: str | None,
        *,
        with_abandoned: bool,
        with_subgraphs: bool,
    ) -> Conversation:
        """Add the messages that were deleted in order to shorten the chat.

        A compaction replaces messages with a shorter form of them. So a page ends at one, and the
        previous page is read from the chat as it was just before it. The cursor of such a page is
        `<the compaction's commit_ts>@<key>`.
        """
        compaction, _, before_key = (before or "").rpartition("@")
        try:
            if compaction:
                source = await _before_compaction(source, compaction)
            entries, earlier = await self.page(source, "", limit, before_key or None)
        except TrimmedError:
            lost = Entry.unreadable(ITEMS, 0, Placeholder.of("trimmed"))
            page = EntryPage([lost], earlier=None, before=None, limit=limit)
            return await self.conversation_of(source, "", page)

        page = EntryPage(entries, earlier=earlier, before=before_key or None, limit=limit)
        events = await _events_of(source, page)
        deleted = await deleted_items(source, events, entries, after=earlier, before=page.before)
        if earlier and compaction:
            earlier = f"{compaction}@{earlier}"
        compactions = [event.commit_ts for event in events if event.metadata.reason == COMPACTED]
        if compactions:
            earlier = f"{compactions[-1]}@"
            entries = [entry for entry in entries if entry.row.commit_ts > compactions[-1]]
            deleted = [item for item in deleted if item.entry.row.commit_ts > compactions[-1]]

        entries = entries + [item.entry for item in deleted if not item.is_abandoned]
        entries.sort(key=lambda entry: entry.row.key)
        branches = _branches_of(deleted, entries) if with_abandoned else []
        page = page._replace(entries=entries, earlier=earlier)
        return await self.conversation_of(source, "", page, branches)

    async def combine(self, source: Source, pairs: Sequence[_Decoded]) -> list[Step]:
        steps: list[Step] = []
        run_ids = await _run_ids(source, [step.commit_ts for _, step in pairs])
        for _, group in groupby(await _with_tool_names(source, pairs), _step_identity):
            members = [replace(step, run_id=run_ids.get(step.commit_ts, "")) for _, step in group]
            inputs = list(takewhile(lambda step: step.name == INPUT, members[:-1]))
            steps += [*inputs, _merged(members[len(inputs) :])]
        return steps

    def in_reading_order(self, steps: list[Step]) -> list[Step]:
        """Move each step behind the question with its run id, if turns have overlapped."""
        turns: list[list[Step]] = [[]]
        by_run: dict[str, list[Step]] = {}
        for step in steps:
            if any(message.role == "user" for message in step.messages):
                turns.append([])
                by_run |= {step.run_id: turns[-1]} if step.run_id else {}
            by_run.get(step.run_id, turns[-1]).append(step)
        return [step for turn in turns for step in turn]

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        return replace(conversation, interrupts=tuple(pending_in(item for _, item in entries)))

    def name_results(self, steps: list[Step]) -> list[Step]:
        """`combine` has named all those whose call is certain."""
        return steps


async def _before_compaction(source: Source, commit: str) -> Source:
    """Return a chat as it was before the compaction that a cursor names.

    The cursor is untrusted, and an earlier commit may belong to a deleted chat with the same id.
    A replay up to now has only the current chat's commits, so the commit must be among those.
    """
    is_number = commit.isdecimal() and len(commit) <= len(str(source.commit_ts))
    if is_number and 1 < int(commit) <= source.commit_ts:
        events = source.client.replay(
            source.agent_id, int(commit), source.commit_ts, prefix=ITEMS, limit=1, preview_bytes=0
        )
        for event in [event async for event in events]:
            if event.commit_ts == int(commit) and event.metadata.reason == COMPACTED:
                return replace(source, commit_ts=event.commit_ts - 1)
    raise InvalidRequestError("the cursor is not of this chat; read its latest page again")


async def _events_of(source: Source, page: EntryPage) -> list[ReplayEvent]:
    since = page.entries[0].row.commit_ts if page.earlier else None
    return await events_of_page(source, ITEMS, since=since, before=page.before)


def _branches_of(deleted: Sequence[DeletedItem], entries: Sequence[Entry]) -> list[EntryBranch]:
    """Group abandoned messages by the message before them that still exists.

    A message that was written after the previous one was deleted begins a branch of its own, as
    the second of three attempts at an answer does.
    """
    keys = [entry.row.key for entry in entries]
    branches: list[EntryBranch] = []
    previous = None
    for item in deleted:
        if not item.is_abandoned:
            continue
        position = bisect_left(keys, item.entry.row.key)
        after = keys[position - 1] if position else ""
        follows_previous = previous is not None and item.entry.row.commit_ts < previous.deleted_at
        if not (follows_previous and branches[-1].after == after):
            branches.append(EntryBranch(after, []))
        branches[-1].entries.append(item.entry)
        previous = item
    return branches


async def _run_ids(source: Source, commits: Sequence[int]) -> dict[int, str]:
    """Return the run id of these commits, and of others between them."""
    if commits:
        with suppress(TrimmedError):
            events = await replace(source, commit_ts=max(commits)).events(ITEMS, min(commits))
            return {event.commit_ts: event.metadata.run_id for event in events}
    return {}


def _step_identity(decoded: _Decoded) -> tuple[object, ...]:
    entry, step = decoded
    # A load or a rollback writes many steps in one commit, but keeps their keys.
    is_shared = Details.of(entry.row.attachment).in_step and not step.removed
    return step.commit_ts, is_shared, batch_of(step.id) if is_shared else step.id


def _merged(steps: list[Step]) -> Step:
    last = steps[-1]
    interrupts = tuple(interrupt for step in steps for interrupt in step.interrupts)
    return replace(
        last,
        name=steps[0].name,
        messages=tuple(replace(item, step_id=last.id) for step in steps for item in step.messages),
        status="interrupted" if interrupts else last.status,
        interrupts=interrupts,
        updates={name: value for step in steps for name, value in step.updates.items()},
    )


async def _with_tool_names(source: Source, decoded: Sequence[_Decoded]) -> list[_Decoded]:
    """Name each tool result after its call, which an earlier commit may have.

    Some providers reuse ids, so only the nearest call counts, and only if it has no result yet:
    otherwise the real one was erased.
    """
    named: list[_Decoded] = []
    tools: dict[str, str] = {}
    for entry, step in decoded:
        messages = list(step.messages)
        for index, message in enumerate(messages):
            if message.role == "tool" and not message.name and (call_id := message.tool_call_id):
                if call_id not in tools:
                    tools = await _tools_before(source, step, call_id) | tools
                messages[index] = replace(message, name=tools.get(call_id, ""))
            tools |= _tools_after(message)
        named.append((entry, replace(step, messages=tuple(messages))))
    return named


def _tools_after(message: Message) -> dict[str, str]:
    """Return the tool of each call that a message makes, and "" for the one that it answers."""
    answered = {message.tool_call_id: ""} if message.role == "tool" else {}
    return answered | {call.id: call.name for call in message.tool_calls}


async def _tools_before(source: Source, step: Step, call_id: str) -> dict[str, str]:
    """Return `_tools_after` the messages before a step, far enough back to include this call."""
    tools: dict[str, str] = {}
    for limit in _LOOKBACK_ITEMS:
        query = source.prefix(ITEMS, step.commit_ts, limit=limit, reverse=True, after=step.id)
        (rows,) = await source.scan([query])
        if not isinstance(rows, list):
            break
        items = (as_dict(read_value(row)) for row in reversed(rows))
        messages = (message for item in items for message in messages_of(item))
        tools = dict(pair for message in messages for pair in _tools_after(message).items())
        if call_id in tools or len(rows) < limit:
            break
    return tools
