"""An agent of the OpenAI Agents SDK with a tool that needs approval."""

from uuid import uuid4

from agents import Agent, Model, ModelResponse, Runner, RunState, Usage, function_tool
from agents.tracing import set_tracing_disabled
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage
from statehouse.integrations.openai_agents import StatehouseSession

from statehouse import AsyncStatehouse
from tests.frameworks.conversations.applications import Message, Thread, markdown
from tests.frameworks.conversations.applications._code import execute

QUESTIONS = {"ada": ["Where is my parcel?", "Refund the lamp"], "bob": ["Do you sell kettles?"]}


class ScriptedModel(Model):
    async def get_response(self, system_instructions, input, *_, **options):
        question, name = input[-1].get("content", "your money"), uuid4().hex
        if question == "Refund the lamp":
            item = ResponseFunctionToolCall(
                type="function_call", call_id=name, name="refund", arguments='{"order": "lamp"}'
            )
        else:
            text = {"type": "output_text", "text": markdown(f"About {question}"), "annotations": []}
            item = ResponseOutputMessage(
                type="message", id=name, role="assistant", status="completed", content=[text]
            )
        return ModelResponse([item], Usage(), None)

    def stream_response(self, *_, **options):
        raise NotImplementedError


@function_tool(needs_approval=True)
def refund(order: str) -> str:
    """Refund an order."""
    return f"Refunded the {order}."


AGENT = Agent("clerk", model=ScriptedModel(), tools=[refund])


def message_of(item):
    match item:
        case {"type": "function_call", "name": name}:
            return Message("assistant", "", (name,))
        case {"output": text}:
            return Message("tool", text)
        case {"content": str(text) | [{"text": text}], "role": role}:
            return Message(role, text)


async def thread_of(client, user, interruptions=()):
    messages = list(map(message_of, await StatehouseSession(user, client).get_items()))
    pending = [item.name for item in interruptions]
    return Thread(f"openai-agents/{user}", messages, user=user, pending=pending)


async def run(url, namespace):
    set_tracing_disabled(True)
    threads = []
    async with AsyncStatehouse(url, namespace) as client:
        for user, questions in QUESTIONS.items():
            session = StatehouseSession(user, client, metadata={"user_id": user})
            for question in questions:
                result = await Runner.run(AGENT, question, session=session)
            await client.put("run-states", user, result.to_state().to_json())
            threads.append(await thread_of(client, user, result.interruptions))
    return threads


async def resume(url, namespace, thread, code):
    async with AsyncStatehouse(url, namespace) as client:
        state = await RunState.from_json(AGENT, await client.get("run-states", thread.user))
        names = {"Runner": Runner, "StatehouseSession": StatehouseSession}
        await execute(
            code, agent=AGENT, state=state, client=client, is_approved=lambda _: True, **names
        )
        return await thread_of(client, thread.user)
