"""The decoder for sessions of the OpenAI Agents SDK, whose items are those of the Responses API."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from statehouse._values.names import NAMES, is_shortened
from statehouse.conversations.content import (
    as_dict,
    as_text,
)
from statehouse.conversations.model import (
    Interrupt,
    ResumePoint,
    Step,
    Thread,
)
from statehouse.conversations.responses import message_of
from statehouse.conversations.sessions import Entry, SessionDecoder
from statehouse.conversations.source import Source

_AGENT_PREFIX: Final = "openai-agents/"


class OpenAIAgentsDecoder(SessionDecoder):
    """Decodes a `StatehouseSession`. The SDK stores neither models nor token counts in it."""

    framework = "openai-agents"

    def owns(self, agent_id: str, key: str) -> bool:
        return agent_id.startswith(_AGENT_PREFIX) and key.startswith("item/")

    async def paths(self, source: Source) -> list[str]:
        if not source.agent_id.startswith(_AGENT_PREFIX):
            return []
        entries, _ = await self.scan(source, "item/", 1, None)
        return [""] if entries else []

    async def thread_id(self, source: Source) -> str:
        if is_shortened(source.agent_id):
            (row,) = await source.read(source.key(NAMES))
            if isinstance(name := as_dict(row.value).get(source.agent_id), str):
                return name
        return source.agent_id.removeprefix(_AGENT_PREFIX)

    def items_prefix(self, path: str) -> str:
        return "item/"

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        code = "await Runner.run(agent, new_input, session=StatehouseSession(", ", client))"
        return ResumePoint(entry.row.commit_ts, agent_prefix=_AGENT_PREFIX, code_parts=code)

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        return (
            "# A session does not hold the RunState. Use the one that result.to_state() returned.\n"
            "for item in state.get_interruptions():\n"
            "    state.approve(item)  # or state.reject(item)\n"
            f"session = StatehouseSession({thread.thread_id!r}, client)\n"
            "await Runner.run(agent, state, session=session)"
        )

    def step(self, item: dict[str, Any], base_step: Step) -> Step:
        message = replace(message_of(item), id=as_text(item.get("id")))
        is_input = message.role in ("user", "system") or item.get("type") == "mcp_approval_response"
        step = replace(base_step, name="input" if is_input else "", messages=(message,))
        if item.get("type") != "mcp_approval_request":
            return step
        interrupt = Interrupt(message.id, message.tool_calls[0].to_dict())
        return replace(step, status="interrupted", interrupts=(interrupt,))
