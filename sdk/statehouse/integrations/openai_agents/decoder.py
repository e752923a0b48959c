"""The decoder for sessions of the OpenAI Agents SDK, whose items are those of the Responses API."""

from collections.abc import Sequence
from typing import ClassVar

from statehouse.conversations.model import Interrupt, Thread
from statehouse.conversations.source import Source
from statehouse.integrations.chat.decoder import ChatDecoder


class OpenAIAgentsDecoder(ChatDecoder):
    """Decodes a `StatehouseSession`. The SDK stores neither models nor token counts in it."""

    framework = "openai-agents"
    resume_code_parts: ClassVar[dict[str, tuple[str, str]]] = {
        "": ("await Runner.run(agent, new_input, session=StatehouseSession(", ", client))")
    }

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
