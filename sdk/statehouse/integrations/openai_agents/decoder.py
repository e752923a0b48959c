"""The decoder for sessions of the OpenAI Agents SDK, whose items are those of the Responses API."""

from dataclasses import replace
from typing import Any, Final

from statehouse.conversations.content import (
    as_text,
    role_of,
    summary_of,
    text_of,
    tool_call,
    unreadable,
)
from statehouse.conversations.model import (
    Framework,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Step,
)
from statehouse.conversations.sessions import Entry, SessionDecoder
from statehouse.conversations.source import Source

_AGENT_PREFIX: Final = "openai-agents/"
_ARGUMENT_FIELDS: Final = (
    "arguments",
    "action",
    "actions",
    "operation",
    "input",
    "queries",
    "code",
)
_RESULT_FIELDS: Final = ("error", "output", "outputs", "results")


class OpenAIAgentsDecoder(SessionDecoder):
    """Decodes a `StatehouseSession`. The SDK stores neither models nor token counts in it."""

    framework: Framework = "openai-agents"

    def owns(self, agent_id: str, key: str) -> bool:
        return agent_id.startswith(_AGENT_PREFIX) and key.startswith(("item/", "part/"))

    async def paths(self, source: Source) -> list[str]:
        if not source.agent_id.startswith(_AGENT_PREFIX):
            return []
        entries, _ = await self.scan(source, "item/", 1, None)
        return [""] if entries else []

    def items_prefix(self, path: str) -> str:
        return "item/"

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        code = "await Runner.run(agent, new_input, session=StatehouseSession(", ", client))"
        return ResumePoint(entry.row.commit_ts, agent_prefix=_AGENT_PREFIX, code_parts=code)

    def step(self, item: dict[str, Any], base_step: Step) -> Step:
        message = replace(message_of(item), id=as_text(item.get("id")))
        is_input = message.role in ("user", "system") or item.get("type") == "mcp_approval_response"
        step = replace(base_step, name="input" if is_input else "", messages=(message,))
        if item.get("type") != "mcp_approval_request":
            return step
        interrupt = Interrupt(message.id, message.tool_calls[0].to_dict())
        return replace(step, status="interrupted", interrupts=(interrupt,))


def message_of(item: dict[str, Any]) -> Message:
    """Decode an item of the Responses API."""
    kind = as_text(item.get("type")) or "message"
    call_id = as_text(item.get("call_id") or item.get("approval_request_id") or item.get("id"))
    if "__enc__" in item:  # An item of an `EncryptedSession`.
        return unreadable(Placeholder.of("encrypted"))
    if kind == "message" and "content" in item:
        return Message(role_of(item.get("role")), text_of(item.get("content")))
    if kind == "reasoning":
        return Message("assistant", reasoning=_reasoning_of(item))
    if kind == "compaction":
        return Message("system", summary_of(None))
    if kind == "mcp_approval_response":
        return Message(
            "tool", "approved" if item.get("approve") else "rejected", tool_call_id=call_id
        )
    if kind.endswith("_output"):
        text, is_error = text_of(item.get("output")), item.get("status") == "failed"
        return Message("tool", text, tool_call_id=call_id, is_error=is_error)
    if kind.endswith(("_call", "_request")):
        arguments = next(
            (item[name] for name in _ARGUMENT_FIELDS if item.get(name) is not None), None
        )
        call = tool_call(call_id, item.get("name") or kind.removesuffix("_call"), arguments)
        # A hosted tool's result is part of its call.
        result = as_text(next(filter(None, map(item.get, _RESULT_FIELDS)), None))
        is_error = bool(item.get("error")) or item.get("status") == "failed"
        return Message("assistant", result, tool_calls=(call,), is_error=is_error)
    return Message("unknown", f"[{kind}]" if "type" in item else as_text(item))


def _reasoning_of(item: dict[str, Any]) -> str:
    text = "\n".join(filter(None, (text_of(item.get(name)) for name in ("summary", "content"))))
    return Placeholder.of("encrypted") if not text and item.get("encrypted_content") else text
