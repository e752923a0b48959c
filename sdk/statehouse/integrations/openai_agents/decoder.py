"""The decoder for sessions of the OpenAI Agents SDK, whose items are those of the Responses API."""

from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar

from statehouse.conversations._decoding.pasted_code import Guard, with_lease
from statehouse.conversations._decoding.sessions import Entry
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._formats.content import as_dict, as_text
from statehouse.conversations.model import Conversation, Interrupt, Placeholder, ResumePoint, Thread
from statehouse.integrations.chat.decoder import ChatDecoder
from statehouse.integrations.chat.layout import ITEMS


class OpenAIAgentsDecoder(ChatDecoder):
    """Decodes a `StatehouseSession`. The SDK stores neither models nor token counts in it."""

    framework = "openai-agents"
    resume_code_parts: ClassVar[dict[str, tuple[str, str]]] = {
        "": ("await Runner.run(agent, new_input, session=StatehouseSession(", ", client))")
    }

    async def complete(
        self, source: Source, conversation: Conversation, entries: list[Entry], paths: list[str]
    ) -> Conversation:
        """The SDK stores no request for approval: it ends the run with the call unanswered."""
        conversation = await super().complete(source, conversation, entries, paths)
        questions = _open_calls(conversation, entries)
        if not questions or conversation.interrupts:
            return conversation
        newest, _ = await self.scan(source, ITEMS, 1, None)
        if newest[-1].row.key != entries[-1].row.key:
            return conversation  # The results may be on a later page.
        *earlier, last = conversation.steps
        last = replace(last, status="interrupted", interrupts=questions)
        return replace(conversation, steps=(*earlier, last), interrupts=questions)

    def resume_point(self, agent_id: str, path: str, entry: Entry) -> ResumePoint:
        """Unlike a chat's, the code runs a turn, so it needs a guard."""
        return with_lease(super().resume_point(agent_id, path, entry))

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        code = (
            "for item in state.get_interruptions():\n"
            "    if is_approved(item):\n"
            "        state.approve(item)\n"
            "    else:\n"
            "        state.reject(item)\n"
            f"session = StatehouseSession({thread.thread_id!r}, client)\n"
            "await Runner.run(agent, state, session=session)"
        )
        return (
            "# A session does not hold the RunState. Use the one that result.to_state() returned.\n"
            "# Define is_approved(item), which returns True or False.\n"
        ) + Guard.of_lease(source.commit_ts).around(source.agent_id, code)


def _open_calls(conversation: Conversation, entries: list[Entry]) -> tuple[Interrupt, ...]:
    """Return the calls since the user's last message that have no result."""
    # A hosted tool's call has no `call_id`, and includes its result.
    local = {as_text(as_dict(entry.item).get("call_id")) for entry in entries} - {""}
    calls: dict[str, Interrupt] = {}
    for message in conversation.messages:
        if message.role == "user" or isinstance(message.text, Placeholder):
            calls.clear()
        calls.pop(message.tool_call_id, None)
        calls |= {call.id: Interrupt(call.id, call.to_dict()) for call in message.tool_calls}
    return tuple(call for call in calls.values() if call.id in local)
