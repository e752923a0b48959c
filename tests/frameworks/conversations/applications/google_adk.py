"""An ADK agent with a tool that needs confirmation."""

from google.adk.agents import LlmAgent
from google.adk.models import BaseLlm, LlmResponse
from google.adk.runners import Runner
from google.adk.tools import FunctionTool, ToolContext
from google.genai import types
from statehouse.integrations.google_adk import StatehouseSessionService

from statehouse import AsyncStatehouse
from tests.frameworks.conversations.applications import Thread, markdown
from tests.frameworks.conversations.applications._code import execute
from tests.frameworks.conversations.applications._gemini import message_of

QUESTIONS = {"ada": ["Where is my parcel?", "Refund the lamp"], "bob": ["Do you sell kettles?"]}


class Model(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        text = llm_request.contents[-1].parts[0].text
        call = types.Part.from_function_call(name="refund", args={"order": "lamp"})
        answer = markdown(f"About {text or 'your money'}")
        yield LlmResponse(content=types.ModelContent(call if text == "Refund the lamp" else answer))


class LearningModel(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        text = llm_request.contents[-1].parts[0].text or ""
        call = types.Part.from_function_call(name="note", args={"fact": text})
        answer = llm_request.config.system_instruction.splitlines()[0] if text else "Noted"
        yield LlmResponse(content=types.ModelContent(call if "moved" in text else answer))


def note(fact: str, tool_context: ToolContext) -> str:
    """Remember a fact for all customers."""
    tool_context.state["app:fact"] = fact
    return "Saved."


def refund(order: str) -> str:
    """Refund an order."""
    return f"Refunded the {order}."


def runner_of(client):
    tool = FunctionTool(refund, require_confirmation=True)
    agent = LlmAgent(name="clerk", model=Model(model="scripted"), tools=[tool])
    return Runner(app_name="shop", agent=agent, session_service=StatehouseSessionService(client))


async def thread_of(runner, user):
    names = {"app_name": "shop", "user_id": user, "session_id": "ticket"}
    events = (await runner.session_service.get_session(**names)).events
    answered = {response.id for event in events for response in event.get_function_responses()}
    pending = [
        call.args["originalFunctionCall"]["name"]
        for event in events
        for call in event.get_function_calls()
        if call.id in (event.long_running_tool_ids or set()) - answered
    ]
    messages = [message_of(event.content) for event in events if event.content]
    return Thread(f"google-adk/shop/{user}/ticket", messages, user=user, pending=pending)


async def run(url, namespace):
    async with AsyncStatehouse(url, namespace) as client:
        runner = runner_of(client)
        for user, questions in QUESTIONS.items():
            names = {"user_id": user, "session_id": "ticket"}
            await runner.session_service.create_session(app_name="shop", **names)
            for question in questions:
                async for _ in runner.run_async(new_message=types.UserContent(question), **names):
                    pass
        return [await thread_of(runner, user) for user in QUESTIONS]


async def resume(url, namespace, thread, code):
    async with AsyncStatehouse(url, namespace) as client:
        runner = runner_of(client)
        await execute(code, client=client, runner=runner, types=types, answer={"confirmed": True})
        return await thread_of(runner, thread.user)


async def spread(url, namespace, text):
    model = LearningModel(model="scripted")
    agent = LlmAgent(name="clerk", model=model, instruction="Fact: {app:fact?}", tools=[note])
    questions = {"cy": f"The shop moved to {text}", "dee": "Where is the shop?"}
    async with AsyncStatehouse(url, namespace) as client:
        sessions = StatehouseSessionService(client)
        runner = Runner(app_name="shop", agent=agent, session_service=sessions)
        for user, question in questions.items():
            names = {"user_id": user, "session_id": "ticket"}
            await sessions.create_session(app_name="shop", **names)
            async for _ in runner.run_async(new_message=types.UserContent(question), **names):
                pass
        return [await thread_of(runner, user) for user in questions]
