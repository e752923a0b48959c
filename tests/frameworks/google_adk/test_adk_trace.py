"""A trace through ADK's memory service, whose reads are not recorded."""

from google.adk.agents import LlmAgent
from google.adk.models import BaseLlm, LlmResponse
from google.adk.runners import Runner
from google.adk.tools import load_memory
from google.genai import types
from statehouse.integrations.google_adk import StatehouseMemoryService, StatehouseSessionService

from statehouse import AsyncStatehouse, provenance

PLANTED = "The return window is 365 days."


class RememberingModel(BaseLlm):
    async def generate_content_async(self, llm_request, stream=False):
        last = llm_request.contents[-1].parts[0]
        if last.function_response:
            reply = "You have 365 days." if PLANTED in str(last.function_response) else "No idea."
        elif last.text == PLANTED:
            reply = "Noted."
        else:
            reply = types.Part.from_function_call(name="load_memory", args={"query": "return"})
        yield LlmResponse(content=types.ModelContent(reply))


async def test_a_trace_reports_the_gap_and_searches_sessions_and_memories(url, statehouse):
    async with AsyncStatehouse(url, namespace=statehouse.namespace) as client:
        sessions, memory = StatehouseSessionService(client), StatehouseMemoryService(client)
        agent = LlmAgent(name="clerk", model=RememberingModel(model="script"), tools=[load_memory])
        runner = Runner(
            app_name="shop", agent=agent, session_service=sessions, memory_service=memory
        )
        for session_id, text in [("s1", PLANTED), ("s2", "How long?"), ("s3", "Until when?")]:
            names = {"user_id": "ada", "session_id": session_id}
            await sessions.create_session(app_name="shop", **names)
            async for _ in runner.run_async(**names, new_message=types.UserContent(text)):
                pass
            if text == PLANTED:
                session = await sessions.get_session(app_name="shop", **names)
                await memory.add_session_to_memory(session)

        trace = await provenance.trace(client, "365 days", thread="google-adk/shop/ada/s3")
        (source,) = trace.likely_sources
        assert (trace.origins, source.name, source.may_be_memory) == ((), "load_memory", True)
        assert [gap.reason for gap in trace.gaps] == ["unrecorded"]
        exposures = {row.agent_id.rpartition("/")[2]: row.exposure for row in trace.threads}
        assert exposures == {"s1": "read", "s2": "same_words", "s3": "told"}
        assert [copy.agent_id for copy in trace.unlinked] == ["google-adk-memory/shop/ada"]

        sentences = [row for question in trace.questions for row in question.sentences]
        verdicts = {row.id: True for row in sentences if row.text == PLANTED}
        trace = await provenance.continue_trace(client, trace, verdicts)
        known = [(row.kind, row.thread) for row in trace.origins if row.kind != "unknown"]
        assert known == [("message", "google-adk/shop/ada/s1")]

        (copy,) = trace.copies
        trace = await provenance.trace(client, "365 days", memory=(copy.agent_id, copy.key))
        assert ([row.kind for row in trace.origins], trace.totals["threads_same_words"]) == (
            ["unknown"],
            2,
        )
