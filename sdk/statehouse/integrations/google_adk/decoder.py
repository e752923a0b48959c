"""The decoder for sessions of Google's Agent Development Kit."""

from collections.abc import Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any, Final
from urllib.parse import unquote

from statehouse.conversations._decoding.pasted_code import Guard, decision_names, with_lease
from statehouse.conversations._decoding.sessions import (
    Entry,
    EntryBranch,
    EntryPage,
    SessionDecoder,
    last_name,
    read_value,
)
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import Labels
from statehouse.conversations._formats.billing import gemini_billing
from statehouse.conversations._formats.content import (
    as_dict,
    as_list,
    as_text,
    as_time,
    count_of,
    shown_text_of,
    tool_call,
    usage_of,
)
from statehouse.conversations._formats.images import MARKER, image_url, images_of
from statehouse.conversations.credentials import with_redacted_field
from statehouse.conversations.model import (
    Conversation,
    ConversationRun,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
    Thread,
)
from statehouse.errors import PermissionDeniedError, TrimmedError
from statehouse.integrations.google_adk.layout import ADK_STATE, adk_state_of

_AGENT_PREFIX: Final = "google-adk/"
_COMPACTION: Final = "compaction"
_TRANSCRIPTIONS: Final = ("input_transcription", "output_transcription")


class GoogleAdkDecoder(SessionDecoder):
    """Decodes a session of `StatehouseSessionService`."""

    framework = "google-adk"
    marks_tool_errors = True
    hides_bookkeeping = False  # A commit without steps can change the state.

    def owns(self, agent_id: str, key: str) -> bool:
        is_session_key = key == "session" or key.startswith(("event/", "stored/", ADK_STATE))
        return is_session_key and _is_session(agent_id)

    async def paths(self, source: Source) -> list[str]:
        return [""] if _is_session(source.agent_id) and await source.has_or_had("session") else []

    def redacted(self, key: str, value: Any) -> Any:
        return with_redacted_field(value, "custom_metadata") if key.startswith("event/") else value

    def original(self, key: str, item: dict[str, Any]) -> Any:
        """The state may be that of all users, and a tool's request to log in has its secrets."""
        actions = as_dict(item.get("actions"))
        own = {name: part for name, part in actions.items() if name != "state_delta"}
        actions = with_redacted_field(own, "requested_auth_configs")
        return self.redacted(key, item | {"actions": actions})

    async def thread_id(self, source: Source) -> str:
        return await last_name(source)

    async def run_labels(
        self, source: Source, runs: Sequence[ConversationRun]
    ) -> list[Labels | None]:
        """Read each run's `custom_metadata`. The thread also keeps the names of earlier runs."""
        labels: list[Labels | None] = []
        for row in await source.get([source.key(run.steps[0].id) for run in runs]):
            event = None if isinstance(row, Placeholder) else read_value(row)
            is_readable = isinstance(event, dict)
            metadata = as_dict(as_dict(event).get("custom_metadata"))
            labels.append(Labels.of([metadata]) if is_readable else None)
        return labels

    def items_prefix(self, path: str) -> str:
        return "event/"

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        prefix = agent_id.rpartition("/")[0]
        user = unquote(prefix.rpartition("/")[2])
        code = (
            f"async for event in runner.run_async(user_id={user!r}, session_id=",
            ", new_message=new_input):\n    pass",
        )
        point = ResumePoint(
            entry.row.commit_ts,
            agent_prefix=f"{prefix}/",
            code_parts=code,
            escapes_name=True,
        )
        return with_lease(point)

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        user = next(iter(thread.metadata.get("user_id", ())), "")
        calls = [call for question in questions for call in question.tool_calls]
        parts = [
            f"types.Part(function_response=types.FunctionResponse(id={call.id!r},"
            f" name={call.name!r}, response={answer}))"
            for call, answer in zip(calls, decision_names("answer", len(calls)), strict=True)
        ]
        code = (
            f"parts = [{', '.join(parts) or 'types.Part(text=new_input)'}]\n"
            "message = types.Content(role='user', parts=parts)\n"
            f"async for event in runner.run_async(user_id={user!r},"
            f" session_id={thread.thread_id!r}, new_message=message):\n"
            "    pass"
        )
        return Guard.of_lease(source.commit_ts).around(source.agent_id, code)

    def step(self, item: dict[str, Any], base_step: Step) -> Step:
        author, messages = as_text(item.get("author")), _messages_of(item)
        pending_call_ids = as_list(item.get("long_running_tool_ids"))
        calls = [
            call
            for message in messages
            for call in message.tool_calls
            if call.id in pending_call_ids
        ]
        error = ": ".join(
            filter(None, map(as_text, map(item.get, ("error_code", "error_message"))))
        )
        actions = as_dict(item.get("actions"))
        name = "input" if author == "user" else author
        # ADK names the user as the author of a summary.
        if compaction := as_dict(actions.get(_COMPACTION)):
            name = _COMPACTION
            summary = _parts_text(_parts_of(compaction.get("compacted_content")))
            messages.append(Message("system", summary, id=as_text(item.get("id"))))
        time = as_time(item.get("timestamp")) or base_step.ended_at
        return replace(
            base_step,
            name=name,
            status="failed" if error else "interrupted" if calls else "completed",
            started_at=time,
            ended_at=time,
            messages=tuple(messages),
            updates=as_dict(actions.get("state_delta")),
            error=error,
            interrupts=tuple(Interrupt(call.id, call.to_dict()) for call in calls),
            run_id=as_text(item.get("invocation_id")),
            ends_run=False if _is_inner_result(item) else None,
            output=messages[-1] if messages and actions.get("skip_summarization") else None,
            # A response without content has no message that could carry its usage.
            lacks_usage=bool(compaction or (item.get("usage_metadata") and not messages)),
        )

    async def page(
        self, source: Source, path: str, limit: int | None, before: str | None
    ) -> tuple[list[Entry], str | None]:
        """Leave out the events that were rewound."""
        entries, earlier_cursor = await super().page(source, path, limit, before)
        branch: list[Entry] = []
        for entry in entries:
            target = as_dict(as_dict(entry.item).get("actions")).get("rewind_before_invocation_id")
            runs = [as_dict(item).get("invocation_id") for _, item in branch] if target else []
            # The page's first run may have begun on the previous page.
            if target and earlier_cursor and (target not in runs or target == runs[0]):
                return await self.page(source, path, None, before)
            if target in runs:
                del branch[runs.index(target) :]
            branch.append(entry)
        return branch, earlier_cursor

    async def abandoned_entries(
        self, source: Source, path: str, page: EntryPage
    ) -> list[EntryBranch]:
        return await self.entries_left_out(source, path, page)

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        """Add the state of the session, and of its user and app if the caller may read them."""
        user = source.agent_id.rpartition("/")[0]
        scopes = {"": source.agent_id, "user:": user, "app:": user.rpartition("/")[0]}
        state: dict[str, Any] = {}
        for scope, agent_id in scopes.items():
            with suppress(PermissionDeniedError):
                for name, value in (await _state(replace(source, agent_id=agent_id))).items():
                    state[scope + name] = value
        return replace(conversation, state=state)

    async def initial_state(self, source: Source) -> Mapping[str, Any]:
        """Return the session's own part of the state that was passed to `create_session`."""
        # The key `session` is null from the creation until the first event.
        versions = source.client.history(
            source.agent_id, "session", end_ts=source.commit_ts, reverse=True
        )
        with suppress(TrimmedError):
            async with aclosing(versions) as newest_first:
                async for version in newest_first:
                    if version.trimmed or version.erased:
                        break
                    if version.exists and version.value is None:
                        return await _state(replace(source, commit_ts=version.commit_ts))
        # The creation is no longer known, but the values that never changed are.
        return await _state(source) | {"": Placeholder.of("trimmed")}


async def _state(source: Source) -> dict[str, Any]:
    """Return the state in one agent, which is that of a session, a user or an app."""
    state: dict[str, Any] = {}
    (rows,) = await source.scan([source.prefix(ADK_STATE)])
    for row in as_list(rows):
        state |= adk_state_of(row.key, read_value(row))
    return state


def _is_session(agent_id: str) -> bool:
    return agent_id.startswith(_AGENT_PREFIX) and agent_id.count("/") == 3


def _messages_of(event: dict[str, Any]) -> list[Message]:
    """Return an event's tool results, then its other content as one message."""
    parts = _parts_of(event.get("content"))
    messages = [
        Message(
            "tool",
            as_text(result.get("response")),
            name=as_text(result.get("name")),
            tool_call_id=as_text(result.get("id")),
            is_error=bool(as_dict(result.get("response")).get("error")),
            shown_text=_returned_text(result.get("response")),
        )
        for part in parts
        if (result := as_dict(part.get("function_response")))
    ]
    calls = [as_dict(part["function_call"]) for part in parts if "function_call" in part]
    # A live session stores speech as transcriptions, and a workflow's node its result as `output`.
    parts += [as_dict(event.get(name)) for name in _TRANSCRIPTIONS]
    text = _parts_text(parts) or as_text(event.get("output"))
    reasoning = "\n".join(_text_of(part) for part in parts if part.get("thought"))
    if not (text or reasoning or calls):
        return messages
    author, usage = as_text(event.get("author")), as_dict(event.get("usage_metadata"))
    output = count_of(usage.get("candidates_token_count")) + count_of(
        usage.get("thoughts_token_count")
    )
    is_grounded = bool(event.get("grounding_metadata"))
    message = Message(
        "user" if author == "user" else "assistant",
        text,
        id=as_text(event.get("id")),
        name="" if author == "user" else author,
        tool_calls=tuple(tool_call(*map(call.get, ("id", "name", "args"))) for call in calls),
        reasoning=reasoning,
        images=images_of(parts),
        shown_text=None if author == "user" or not _parts_text(parts) else shown_text_of(parts),
        model=as_text(event.get("model_version")),
        usage=usage_of(
            input_tokens=count_of(usage.get("prompt_token_count"))
            + count_of(usage.get("tool_use_prompt_token_count")),
            output_tokens=output,
            cache_read_tokens=usage.get("cached_content_token_count"),
        ),
        billing=gemini_billing(usage, is_grounded=is_grounded) if usage else None,
    )
    return [*messages, message]


def _is_inner_result(event: dict[str, Any]) -> bool:
    """Return whether an event is the output of a workflow's node, but not of the whole workflow."""
    paths = as_list(as_dict(event.get("node_info")).get("output_for"))
    return bool(paths) and all("/" in as_text(path) for path in paths)


def _returned_text(response: Any) -> str | None:
    """Return the string that a tool returned, which ADK wraps in a dict."""
    match response:
        case {"result": str(text)} if len(response) == 1:
            return text
    return None


def _parts_of(content: Any) -> list[dict[str, Any]]:
    return [as_dict(part) for part in as_list(as_dict(content).get("parts"))]


def _parts_text(parts: list[dict[str, Any]]) -> str:
    return "\n".join(filter(None, (_text_of(part) for part in parts if not part.get("thought"))))


def _text_of(part: dict[str, Any]) -> str:
    """Return a part's text or code. Any other content, except tool use, is named in brackets."""
    match part:
        case (
            {"text": text}
            | {"executable_code": {"code": text}}
            | {"code_execution_result": {"output": text}}
        ) if text:
            return as_text(text)
    if image_url(part):
        return MARKER
    return " ".join(
        f"[{name}]"
        for name, value in part.items()
        if isinstance(value, dict) and not name.startswith("function_") and "metadata" not in name
    )
