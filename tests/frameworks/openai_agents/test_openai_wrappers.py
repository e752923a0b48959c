"""Inside the SDK's wrappers, our session gives the model and the caller what SQLite's gives."""

import random
from types import SimpleNamespace

import pytest
from agents import (
    Agent,
    Model,
    ModelResponse,
    RunConfig,
    Runner,
    SQLiteSession,
    Usage,
    function_tool,
)
from agents.extensions.memory.encrypt_session import EncryptedSession
from agents.memory import OpenAIResponsesCompactionSession
from cryptography.fernet import InvalidToken
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage
from statehouse.integrations.openai_agents import StatehouseSession

from tests.fixtures import clients

WRAPPERS = ["encrypted", "compacting", "encrypted compacting"]


client = clients.async_beside_statehouse


@function_tool
def look() -> str:
    """Look around."""
    return "water"


class Application(Model):
    """A session in its wrappers. It is also their model and provider, and notes what those get."""

    def __init__(self, stored, wrappers):
        self.stored, self.wrappers, self.seen = stored, wrappers, []
        self.responses, self.is_due = self, False
        self.session = self.wrapped("right key")

    def wrapped(self, key):
        session = self.stored
        if "compacting" in self.wrappers:
            session = OpenAIResponsesCompactionSession(
                "s", session, client=self, should_trigger_compaction=lambda _: self.is_due
            )
        return EncryptedSession("s", session, key) if "encrypted" in self.wrappers else session

    async def get_response(self, system_instructions, input, *_, **options):
        self.seen.append(input)
        name = f"n{len(self.seen)}"
        if input[-1].get("role") == "user":
            call = {"call_id": name, "name": "look", "arguments": "{}"}
            output = ResponseFunctionToolCall(type="function_call", **call)
        else:
            content = [{"type": "output_text", "text": name, "annotations": []}]
            fields = {"role": "assistant", "status": "completed", "type": "message"}
            output = ResponseOutputMessage(id=name, content=content, **fields)
        return ModelResponse(output=[output], usage=Usage(), response_id=name)

    def stream_response(self, *_, **options):
        raise NotImplementedError

    async def compact(self, **request):
        self.seen.append(request)
        summary = {"role": "user", "content": f"summary {len(self.seen)}"}
        return SimpleNamespace(output=[summary], usage=None)

    async def step(self, kind):
        match kind:
            case "turn" | "turn that compacts":
                self.is_due = kind != "turn"
                agent = Agent(name="Scout", model=self, tools=[look])
                config = RunConfig(tracing_disabled=True)
                await Runner.run(agent, "Where?", session=self.session, run_config=config)
            case "compact" if "compacting" in self.wrappers:
                await self.session.run_compaction({"force": True, "compaction_mode": "input"})
            case "pop":
                return await self.session.pop_item()
            case "pop with the wrong key" if "encrypted" in self.wrappers:
                try:
                    return await self.wrapped("wrong key").pop_item()
                except InvalidToken:
                    return "refused"
        return None

    async def observe(self, kind):
        result = await self.step(kind)
        return result, self.seen, await self.session.get_items(), await self.session.get_items(99)


@pytest.mark.parametrize("limit", [None, 2, 7])
@pytest.mark.parametrize("wrappers", WRAPPERS)
async def test_a_wrapped_session_matches_the_sqlite_session(client, wrappers, limit):
    settings = {"limit": limit}
    ours = Application(StatehouseSession("s", client, settings), wrappers)
    theirs = Application(SQLiteSession("s", session_settings=settings), wrappers)
    others = ["turn that compacts", "compact", "pop", "pop with the wrong key"]
    random.Random(f"{wrappers} {limit}").shuffle(others)
    for kind in ["turn", *(kind for other in others for kind in ("turn", other)), "turn"]:
        assert await ours.observe(kind) == await theirs.observe(kind), kind
    theirs.stored.close()


async def test_a_pop_with_the_wrong_key_erases_nothing(client):
    application = Application(StatehouseSession("s", client, erase_on_delete=True), "encrypted")
    await application.step("turn")
    assert await application.step("pop with the wrong key") == "refused"
    assert len(await application.session.get_items()) == 4
