"""The decoder for sessions of the Claude Agent SDK, whose entries are Claude Code's transcript."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from statehouse._values.names import name_or_segment
from statehouse.conversations._decoding.pasted_code import Guard, with_lease
from statehouse.conversations._decoding.sessions import (
    Entry,
    EntryBranch,
    EntryPage,
    SessionDecoder,
    last_name,
)
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.billing import anthropic_billing
from statehouse.conversations._formats.content import (
    as_dict,
    as_text,
    as_time,
    count_of,
    reasoning_of,
    role_of,
    shown_text_of,
    text_of,
    tool_calls_of,
    tool_results_of,
    usage_of,
)
from statehouse.conversations._formats.images import images_of
from statehouse.conversations.model import (
    Conversation,
    Interrupt,
    Message,
    ResumePoint,
    Step,
    Thread,
)
from statehouse.integrations.claude.layout import claude_subpath, claude_subpath_of

_AGENT_PREFIX: Final = "claude/"
_SUBPATH_PREFIX: Final = "subpath/"
_OPTIONS_CODE: Final = "options = ClaudeAgentOptions(session_store=store, resume="
_QUERY_CODE: Final = "\nasync for message in query(prompt=new_input, options=options):\n    pass"
_OUTPUT_ACCEPTED: Final = "Structured output provided successfully"
_STOP_HOOK_FEEDBACK: Final = "Stop hook feedback:"
_NOTICES: Final = ("<task-notification>", "<local-command-", "<command-", "[Request interrupted by")
"""How the messages begin that Claude Code itself writes in the user's role."""
_SUBAGENT_TOOLS: Final = ("Agent", "Task")
_NO_MODEL: Final = "<synthetic>"
"""The model of the messages that Claude Code writes in the assistant's role."""
_LOOKBACK_ENTRIES: Final = 16
"""How far to look for a prompt's parent. Bookkeeping entries can lie between the two."""


class ClaudeDecoder(SessionDecoder):
    """Decodes a session of `StatehouseSessionStore`. A path is a subagent's subpath."""

    framework = "claude-agent-sdk"
    marks_tool_errors = True

    def owns(self, agent_id: str, key: str) -> bool:
        is_session_key = key == "summary" or key.startswith(("entry/", "uuid/", _SUBPATH_PREFIX))
        return is_session_key and agent_id.startswith(_AGENT_PREFIX)

    async def paths(self, source: Source) -> list[str]:
        if not source.agent_id.startswith(_AGENT_PREFIX):
            return []
        main = [""] if await source.has_or_had("summary") else []
        (rows,) = await source.read(source.prefix(_SUBPATH_PREFIX))
        return main + list(map(claude_subpath_of, rows))

    async def thread_id(self, source: Source) -> str:
        return await last_name(source)

    def items_prefix(self, path: str) -> str:
        return f"entry/{claude_subpath(path)}/"

    def path_of(self, key: str) -> str | None:
        return name_or_segment(key.split("/")[1]) if key.startswith("entry/") else None

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        prefix = f"{agent_id.rpartition('/')[0]}/"
        # A subagent's entries are not in the session's own transcript.
        uuid = "" if path else as_text(as_dict(entry.item).get("uuid"))
        end = f", resume_session_at={uuid!r})" if uuid else ")"
        point = ResumePoint(
            entry.row.commit_ts,
            agent_prefix=prefix,
            code_parts=(_OPTIONS_CODE, end + _QUERY_CODE),
            requires_uuid=True,
        )
        return with_lease(point)

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        code = f"{_OPTIONS_CODE}{thread.thread_id!r}){_QUERY_CODE}"
        return Guard.of_lease(source.commit_ts).around(source.agent_id, code)

    def step(self, item: dict[str, Any], base_step: Step) -> Step | None:
        match item:
            # A prompt that arrives during a run reaches the model as an attachment.
            case {"attachment": {"type": "queued_command", "prompt": prompt} as attachment}:
                is_generated = attachment.get("commandMode", "prompt") != "prompt"
                item = item | {
                    "type": "user",
                    "message": {"content": prompt},
                    "isMeta": is_generated or attachment.get("isMeta"),
                }
        if item.get("type") not in ("user", "assistant"):
            return None
        messages, time = _messages_of(item), as_time(item.get("timestamp")) or base_step.ended_at
        error = text_of(as_dict(item.get("message")).get("content"))
        is_structured = (messages[-1].role, messages[-1].text) == ("tool", _OUTPUT_ACCEPTED)
        if is_structured:
            messages[-1] = replace(messages[-1], shown_text="")
        has_failed = bool(item.get("isApiErrorMessage"))
        return replace(
            base_step,
            name="input" if any(message.role == "user" for message in messages) else "",
            status="failed" if has_failed else "completed",
            started_at=time,
            ended_at=time,
            messages=tuple(messages),
            error=error if has_failed else "",
            has_input=any(message.role == "user" for message in messages),
            ends_run=False if _continues_run(item) else None,
            output=messages[-1] if is_structured else None,
            lacks_usage=bool(item.get("isCompactSummary")) or _has_provisional_usage(item),
        )

    async def combine(self, source: Source, pairs: Sequence[tuple[Entry, Step]]) -> list[Step]:
        """Give all entries of a response the usage of its last one, since only that is final."""
        steps = [step for _, step in pairs]
        last_steps = {item.id: step for step in steps for item in step.messages if item.usage}
        for index, step in enumerate(steps):
            *results, response = step.messages
            last = last_steps.get(response.id, step)
            if response.id and last is not step:
                final = last.messages[-1]
                response = replace(response, usage=final.usage, billing=final.billing)
                steps[index] = replace(
                    step, messages=(*results, response), lacks_usage=last.lacks_usage
                )
        return steps

    async def cursor_before(self, source: Source, page: Conversation, step: Step) -> str | None:
        return step.id

    async def page(
        self, source: Source, path: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], str | None]:
        """Leave out the branches that were abandoned by resuming at an earlier message."""
        entries, earlier_cursor = await super().page(source, path, limit, before)
        positions: dict[str, int] = {}
        parent_positions: list[int] = []
        has_reply = False
        for position, (_, stored) in enumerate(entries):
            item = as_dict(stored)
            # Parallel tool results are siblings, so only a prompt starts a branch.
            content = as_dict(item.get("message")).get("content")
            is_prompt = item.get("type") == "user" and not tool_results_of(content)
            parent = as_text(item.get("parentUuid")) if is_prompt else ""
            if parent and parent not in positions and earlier_cursor:
                skips_reply = has_reply or not await self._ends_at(
                    source, path, earlier_cursor, parent
                )
                if skips_reply:
                    return await self.page(source, path, None, before)
            parent_positions.append(positions.get(parent, position - 1) if parent else position - 1)
            positions[as_text(item.get("uuid"))] = position
            has_reply = has_reply or item.get("type") == "assistant"
        branch, position = [], len(entries) - 1
        while position >= 0:
            branch.append(entries[position])
            position = parent_positions[position]
        return branch[::-1], earlier_cursor

    async def _ends_at(self, source: Source, path: str, before: str, uuid: str) -> bool:
        """Return whether no reply lies between an entry and the end of the page before a key."""
        entries, _ = await self.scan(source, self.items_prefix(path), _LOOKBACK_ENTRIES, before)
        for entry in reversed(entries):
            item = as_dict(entry.item)
            if item.get("uuid") == uuid:
                return True
            if item.get("type") == "assistant":
                return False
        return False

    async def abandoned_entries(
        self, source: Source, path: str, page: EntryPage
    ) -> list[EntryBranch]:
        return await self.entries_left_out(source, path, page)

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        """Add each subagent's transcript to the step that has its result."""
        subagent_ids = {
            row.key: as_dict(as_dict(item).get("toolUseResult")).get("agentId")
            for row, item in entries
        }
        steps = []
        for step in conversation.steps:
            path = f"subagents/agent-{subagent_ids[step.id]}"
            if path in paths:
                # Pass no paths, so that subagents that refer to each other cannot recurse forever.
                step = replace(step, subgraphs=(await self.read(source, [], path, None, None),))
            elif subagent_ids[step.id]:
                step = replace(step, lacks_usage=True)
            steps.append(step)
        return replace(conversation, steps=_mark_missing_subagents(steps))


def _mark_missing_subagents(steps: list[Step]) -> tuple[Step, ...]:
    """Mark the calls of subagents that have not returned, since only a result leads to one."""
    returned = {item.tool_call_id for step in steps if step.subgraphs for item in step.messages}
    marked = []
    for step in steps:
        calls = [call for message in step.messages for call in message.tool_calls]
        is_missing = any(call.name in _SUBAGENT_TOOLS and call.id not in returned for call in calls)
        marked.append(replace(step, lacks_usage=True) if is_missing else step)
    return tuple(marked)


def _continues_run(entry: dict[str, Any]) -> bool:
    """Return whether an entry announces a tool call, or is a hook's rejection of an answer."""
    body = as_dict(entry.get("message"))
    is_rejection = text_of(body.get("content")).startswith(_STOP_HOOK_FEEDBACK)
    return body.get("stop_reason") == "tool_use" or (entry["type"] == "user" and is_rejection)


def _has_provisional_usage(entry: dict[str, Any]) -> bool:
    """Return whether an entry was written before its response had ended."""
    body = as_dict(entry.get("message"))
    return "usage" in body and body.get("stop_reason", "") is None


def _messages_of(entry: dict[str, Any]) -> list[Message]:
    body = as_dict(entry.get("message"))
    content, usage = body.get("content"), as_dict(body.get("usage"))
    results = tool_results_of(content)
    cache_read = count_of(usage.get("cache_read_input_tokens"))
    cache_write = count_of(usage.get("cache_creation_input_tokens"))
    is_generated = entry.get("isMeta") or entry.get("isCompactSummary")
    message = Message(
        "system" if is_generated else role_of(entry["type"]),
        text_of(content),
        # The entries of one response share its id.
        id=as_text(body.get("id") or entry.get("uuid")),
        tool_calls=tuple(tool_calls_of(content)),
        is_error=bool(entry.get("isApiErrorMessage")),
        reasoning=reasoning_of(content),
        images=images_of(content),
        is_internal=entry["type"] == "user" and text_of(content).startswith(_NOTICES),
        shown_text=shown_text_of(content) if entry["type"] == "assistant" else None,
        model="" if body.get("model") == _NO_MODEL else as_text(body.get("model")),
        usage=usage_of(
            input_tokens=count_of(usage.get("input_tokens")) + cache_read + cache_write,
            output_tokens=usage.get("output_tokens"),
            cache_read_tokens=cache_read,
            cache_write_tokens=cache_write,
        ),
        billing=anthropic_billing(usage) if usage else None,
    )
    return results if results and not message.text else [*results, message]
