"""`explain` is right about providers' blocks, failed calls, broken streams and generated images.

The replies are made up, in the shapes that the providers use.
"""

import asyncio
import base64
import json
import operator
import random
from contextlib import closing
from importlib.metadata import version as installed_version
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelFallbackMiddleware
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_google_genai import ChatGoogleGenerativeAI
from langgraph.graph import START, StateGraph
from packaging.version import Version
from pydantic import BaseModel
from statehouse.cli import main
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._decoder.blocks import without_encoded_data

from statehouse import conversations
from tests.fixtures import consoles
from tests.frameworks.langgraph.requests import fixtures
from tests.frameworks.langgraph.requests.logging_provider import API_KEY, LoggingProvider
from tests.frameworks.support import provider
from tests.frameworks.support.langgraph_support import Model, graph_of
from tests.frameworks.support.model_requests_support import (
    RECORDS,
    bot,
    config_of,
    explain,
    recorded,
    recorded_replies,
    say,
)
from tests.helpers.console import get, text_of

FACT = "Units from Harlow were recalled."
ANSWER = {"type": "text", "text": "All is well."}
NOT_FOUND = "were not found in the thread"
IMAGE_BYTES = 30_001
DATA = base64.b64encode(random.Random(1).randbytes(IMAGE_BYTES)).decode()
DATA_URL = f"data:image/png;base64,{DATA}"
SIZE = f"<image of {IMAGE_BYTES} bytes>"
SIZE_URL = f"data:image/png;base64,{SIZE}"
CITED = [
    {"type": "text", "text": "Returns take "},
    {"type": "text", "text": "30 days", "citations": [{"type": "x", "cited_text": FACT}]},
    {"type": "text", "text": ", and postage is free."},
]


saver = fixtures.saver
server = fixtures.server


browser = consoles.browser


@pytest.fixture
def page(browser, statehouse):
    return lambda: text_of(get(browser, f"/agent?id=t&ns={statehouse.namespace}"))


follow = fixtures.follow


def replying(content, **fields):
    return Model(reply=lambda _: AIMessage(content, **fields))


def gemini(server):
    return ChatGoogleGenerativeAI(model="m", base_url=server.url, api_key=API_KEY, max_retries=1)


def stored_records(client):
    return str([row.value for row in client.scan_prefix("t", RECORDS)])


# -- Blocks

DOCUMENT = {"type": "document", "source": {"type": "text", "data": FACT}}
BLOCKS = [
    {"type": "mcp_call", "id": "mcp_1", "arguments": "{}", "output": FACT},
    {"type": "web_search_call", "action": {"type": "search", "query": FACT}},
    {"type": "apply_patch_call", "call_id": "c", "operation": {"path": FACT}},
    {"type": "server_tool_use", "id": "s", "name": "look", "input": {"id": FACT}},
    {"type": "web_fetch_tool_result", "content": {"content": DOCUMENT}},
    {"type": "code_execution_result", "code_execution_result": FACT},
    {"type": "image_generation_call", "result": DATA, "revised_prompt": FACT},
    {"type": "never_seen", "text": "", "data": [{"note": FACT}]},
]


@pytest.mark.parametrize("block", BLOCKS, ids=lambda block: block["type"])
def test_words_are_found_in_any_block(saver, follow, capsys, block):
    kind = block["type"]
    say(bot(saver, replying([block, ANSWER])), "Is it safe?")
    shown = follow()
    assert f"the model's reply had them in its {kind} block and not in its text" in shown
    assert f"{kind} block of an assistant message:" in shown.partition("first seen")[2]
    assert FACT in explain(capsys, "t", "--request").partition(f"[{kind}]")[2]

    say(bot(saver, replying("Yes.")), "Really?")
    request = json.loads(explain(capsys, "t", "--text", "Harlow", "-o", "json"))["findings"][1]
    assert request["given"] == "yes"
    assert request["passage"]["place"] == f"{kind} block of an assistant message"


@pytest.mark.parametrize("version", ["v0", "v1", "responses/v1"])
def test_a_providers_tool_is_found_in_each_of_langchains_formats(saver, server, follow, version):
    call = {"type": "mcp_call", "id": "m", "server_label": "shop", "name": "recalls"}
    call |= {"arguments": "{}", "output": FACT}
    server.edit = lambda response: response["output"].insert(0, call)
    model = server.openai(use_responses_api=True, output_version=version)
    say(create_agent(model, checkpointer=saver), "Is it safe?")
    assert "block and not in its text, and the step's result had them" in follow()


def test_only_operators_see_the_blocks(statehouse, follow, page, capsys):
    say(bot(StatehouseSaver(statehouse), replying([BLOCKS[0], ANSWER])), "Is it safe?")
    assert "mcp_call block of an assistant message" in follow()
    assert FACT in page()
    assert "Harlow" not in str(conversations.chat_history(statehouse, "t").to_dict())
    assert main.run(["threads", "--export"]) == 0
    exported = capsys.readouterr().out
    assert "All is well." in exported
    assert "Harlow" not in exported


def test_a_step_that_empties_a_block_has_removed_the_words(saver, follow):
    def clear(state):
        answer = state["messages"][1]
        return {"messages": [AIMessage([BLOCKS[0] | {"output": ""}, ANSWER], id=answer.id)]}

    say(bot(saver, replying([BLOCKS[0], ANSWER])), "Is it safe?")
    say(graph_of(clear, checkpointer=saver), "Thanks.")
    assert "removed [node]" in follow()


def test_encoded_data_and_labels_are_not_text(saver, follow):
    encoded = DATA[:400] + "Harlow" + DATA[:400]
    blocks = [
        {"type": "thinking", "thinking": "Hm.", "signature": "Harlow"},
        {"type": "redacted_thinking", "data": "Harlow"},
        {"type": "web_search_tool_result", "content": [{"encrypted_content": "Harlow"}]},
        {"type": "document", "source": {"type": "base64", "data": "Harlow"}},
        {"type": "never_seen", "id": "Harlow", "sound": encoded, "note": f"See {encoded}"},
    ]
    say(bot(saver, replying([*blocks, ANSWER])), "Is it safe?", "Really?")
    assert NOT_FOUND in follow()
    assert NOT_FOUND in follow("never_seen")


@pytest.mark.parametrize("offset", [1, 127, 128, 129])
def test_the_shortest_encoded_data_is_left_out_anywhere_in_prose(offset):
    before = " " * offset
    assert without_encoded_data(f"{before}{DATA[:256]} end") == f"{before} end"
    assert without_encoded_data(f"{before}{DATA[:255]} end") == f"{before}{DATA[:255]} end"


def test_a_request_is_recorded_if_the_state_has_a_files_bytes(statehouse, saver):
    class State(TypedDict):
        messages: Annotated[list, operator.add]  # It leaves a dict a dict.

    document = {"type": "document", "document": {"name": "a", "source": {"bytes": b"%PDF"}}}
    graph = StateGraph(State).add_edge(START, "node")
    graph.add_node("node", lambda state: {"messages": [replying("Yes.").invoke(state["messages"])]})
    say(graph.compile(checkpointer=saver), {"role": "user", "content": [document]})
    assert len(recorded(statehouse)) == 1


def test_a_reply_with_only_an_unknown_block_is_not_empty(saver, follow):
    say(bot(saver, replying([BLOCKS[-1]])), "Is Zanzibar safe?")
    assert "the model's reply did not have them" in follow("Zanzibar")


def test_a_spoken_reply_has_the_words_of_its_transcript(statehouse, saver, server, follow, page):
    audio = {"id": "a", "expires_at": 1, "data": DATA, "transcript": FACT}
    server.edit = lambda reply: reply["choices"][0]["message"].update(content=None, audio=audio)
    say(create_agent(server.openai(), checkpointer=saver), "Is it safe?")
    assert "the model's reply and the step's result had them (transcript block" in follow()
    assert "the model's reply did not have them" in follow("safe")
    assert f"Returned by the model reply {FACT}" in page()
    assert "Harlow" not in str(conversations.chat_history(statehouse, "t").to_dict())


def test_an_answer_with_citations_reads_as_it_was_written(saver, follow, page, capsys):
    thought = {"type": "thinking", "thinking": "Let me think. " * 100}
    say(bot(saver, replying([thought, BLOCKS[3], *CITED])), "Can I return it?")
    sentence = "Returns take 30 days, and postage is free."
    assert "the model's reply and the step's result had them" in follow('"30 days, and postage"')
    assert sentence in explain(capsys, "t", "--request")
    assert sentence in explain(capsys, "t")
    assert f"Returned by the model reply {sentence}" in page()
    assert sentence in page().partition("Returned by the model")[0]


def test_what_an_answer_only_cites_is_not_the_answer(saver, follow):
    say(bot(saver, replying(CITED)), "Can I return it?")
    assert "had them in its citation block and not in its text" in follow()


def test_two_messages_in_one_reply_stay_apart(statehouse, saver):
    first = {"type": "text", "id": "1", "text": "I will look."}
    second = {"type": "text", "id": "2", "text": "Yes.", "annotations": [{"title": "Rules"}]}
    say(bot(saver, replying([first, second])), "Can I return it?")
    (reply,) = recorded_replies(statehouse)
    assert reply.lines() == ["I will look.", "Yes.", "[citation]", "  Rules"]


def test_a_phrase_is_found_across_the_blocks_of_a_stream(saver, follow):
    say(bot(saver, replying([{"type": "text", "text": "Avoid Har"}, "low."])), "Is it safe?")
    assert "the model's reply and the step's result had them" in follow()


# -- Failed calls


class RateLimitError(Exception):
    pass


def limited(_):
    raise RateLimitError(f"Too many requests with the key {API_KEY}")


def test_a_failed_call_is_named_although_a_fallback_answers(
    statehouse, saver, follow, page, capsys
):
    fallback = ModelFallbackMiddleware(replying("All is well."))
    say(create_agent(Model(reply=limited), middleware=[fallback], checkpointer=saver), FACT)
    shown = follow()
    assert "call 1; the call failed with RateLimitError given" in shown
    assert "call 2; the model's reply did not have them" in shown
    assert "[the call failed with RateLimitError]" in explain(capsys, "t", "--request")
    assert "failed RateLimitError" in explain(capsys, "t")
    assert "failed RateLimitError" in page()
    calls = json.loads(explain(capsys, "t", "--request", "-o", "json"))
    assert [call["error"] for call in calls] == ["RateLimitError", None]
    assert API_KEY not in stored_records(statehouse)


def test_a_reply_that_failed_its_call_does_not_blame_the_code(saver, server, follow):
    class Recall(BaseModel):
        town: str
        count: int

    server.script = ['{"town": "Harlow"}', '{"town": "Ely", "count": 1}']
    model = server.openai().with_structured_output(Recall).with_retry(wait_exponential_jitter=False)
    say(graph_of(lambda _: {"messages": [model.invoke(FACT).town]}, checkpointer=saver), FACT)
    assert "the model's reply had them, and then the call failed with ValidationError" in follow()


def test_a_prompt_that_gemini_blocked_shows_the_reason(saver, follow, monkeypatch):
    blocked = {"promptFeedback": {"blockReason": "PROHIBITED_CONTENT"}}
    monkeypatch.setitem(provider.RESPONSE_BUILDERS, "models", lambda _: blocked)
    with provider.Provider() as server:
        say(create_agent(gemini(server), checkpointer=saver), FACT)
    assert "call 1; the provider blocked the prompt (PROHIBITED_CONTENT) answer" in follow()


@pytest.mark.parametrize(
    ("code", "verdict"),
    [("content_filter", "blocked the prompt (content_filter)"), (API_KEY, "the call failed with")],
)
def test_a_prompt_that_openai_rejected_shows_only_a_known_code(
    statehouse, saver, server, follow, code, verdict
):
    class Rejecting(server.RequestHandlerClass):
        def send(self, *_):
            super().send(400, json.dumps({"error": {"code": code, "message": API_KEY}}))

    server.RequestHandlerClass = Rejecting
    fallback = ModelFallbackMiddleware(replying("All is well."))
    say(create_agent(server.openai(), middleware=[fallback], checkpointer=saver), FACT)
    assert verdict in follow()
    assert API_KEY not in stored_records(statehouse)


# -- Streams that break off


class _BreakingHandler(provider.Handler):
    """Streams `FACT` up to the event that has its first half, and then drops the connection."""

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        if self.kind == "completions":
            delta = {"role": "assistant", "content": provider.halves(FACT)[0]}
            events = [provider.chat_events(FACT)[0] | {"choices": [{"index": 0, "delta": delta}]}]
        else:
            events = provider.EVENT_BUILDERS[self.kind](FACT)
        text = ""
        for event in events:
            text += f"event: {event['type']}\n" if "type" in event else ""
            text += f"data: {json.dumps(event)}\n\n"
            if "Units" in text:
                break
        self.send(200, text * 2, "text/event-stream", is_broken=True)


def seen_in_messages(agent, seen):
    for chunk, _ in agent.stream({"messages": ["Units?"]}, config_of(), stream_mode="messages"):
        seen.append(chunk.text)


def seen_in_asyncio(agent, seen):
    async def read():
        chunks = agent.astream({"messages": ["Units?"]}, config_of(), stream_mode="messages")
        async for chunk, _ in chunks:
            seen.append(chunk.text)

    asyncio.run(read())


def seen_in_events(agent, seen):
    for message in agent.stream_events(
        {"messages": ["Units?"]}, config_of(), version="v3"
    ).messages:
        for text in message.text:
            seen.append(text)


MODELS = {
    "chat": LoggingProvider.openai,
    "responses": lambda server: server.openai(use_responses_api=True),
    "anthropic": LoggingProvider.anthropic,
    "gemini": gemini,
}


@pytest.mark.filterwarnings("ignore:`stream_events")
@pytest.mark.parametrize(
    ("api", "read"),
    [(api, read) for api in MODELS for read in (seen_in_messages, seen_in_events)]
    + [("chat", seen_in_asyncio)],
)
def test_a_stream_that_breaks_off_keeps_what_had_arrived(
    statehouse, saver, server, capsys, api, read
):
    if read is seen_in_events and Version(installed_version("langgraph")).release >= (1, 4):
        pytest.skip('LangGraph 1.4 removes stream_events(version="v3")')
    server.RequestHandlerClass, seen = _BreakingHandler, []
    with pytest.raises(Exception, match=r"(?i)connection") as raised:
        read(create_agent(MODELS[api](server), checkpointer=saver), seen)
    assert "".join(seen) == provider.halves(FACT)[0]
    assert [reply.message.text for reply in recorded_replies(statehouse)] == ["".join(seen)]
    heading = f"[partial reply, stop reason: interrupted by {raised.type.__name__}]"
    assert heading in explain(capsys, "t", "--request")


def test_a_partial_reply_blames_nobody_and_is_hidden_and_erased(statehouse, saver, server, follow):
    server.RequestHandlerClass = _BreakingHandler
    fallback = ModelFallbackMiddleware(replying("All is well."))
    seen_in_messages(create_agent(server.openai(), middleware=[fallback], checkpointer=saver), [])
    shown = follow('"Units from"')
    assert "the model's reply had them (stop reason: interrupted by" in shown
    assert "step's result" not in shown
    assert "Units from" not in str(conversations.chat_history(statehouse, "t").to_dict())
    assert "Units from" in stored_records(statehouse)
    saver.delete_thread("t")
    assert stored_records(statehouse) == "[]"


def test_a_stream_that_the_code_stops_reading_has_not_failed(saver, follow, capsys):
    def node(state):
        model = GenericFakeChatModel(messages=iter(["Harlow is closed."]))
        with closing(model.stream(state["messages"])) as chunks:
            next(chunks)
        return {"messages": [AIMessage("All is well.")]}

    say(graph_of(node, checkpointer=saver), FACT)
    assert "GeneratorExit), but the step's result did not" in follow()
    assert "failed" not in explain(capsys, "t")


# -- Generated images


def image_blocks(data, url):
    chart = {"type": "image", "url": url}
    return [
        {"type": "image_url", "image_url": {"url": url}},
        {"type": "image_generation_call", "id": "i", "result": data},
        {"type": "image", "mime_type": "image/png", "base64": data},
        {"type": "code_interpreter_call", "code": "draw()", "outputs": [chart]},
        {"type": "server_tool_result", "output": [chart]},
    ]


@pytest.mark.parametrize(
    ("block", "expected"),
    list(zip(image_blocks(DATA, DATA_URL), image_blocks(SIZE, SIZE_URL), strict=True)),
    ids=lambda block: block["type"],
)
def test_a_generated_image_is_recorded_once(statehouse, saver, capsys, block, expected):
    graph = bot(saver, GenericFakeChatModel(messages=iter([AIMessage([block]), "Welcome."])))
    say(graph, "Draw a heater.")
    assert SIZE in explain(capsys, "t", "--request")
    say(graph, "Thanks.")
    assert recorded_replies(statehouse)[0].fields["content"] == [expected]
    assert DATA in json.dumps(recorded(statehouse)[1].messages)
    assert stored_records(statehouse).count(DATA) == 1
    assert graph.get_state(config_of()).values["messages"][1].content == [block]


def test_an_image_outside_the_content_is_left_out_too(statehouse, saver):
    extras = {"tool_outputs": [{"type": "image_generation_call", "result": DATA}]}
    say(bot(saver, replying("Here.", additional_kwargs=extras)), "Draw a heater.")
    (reply,) = recorded_replies(statehouse)
    assert reply.fields["additional_kwargs"]["tool_outputs"][0]["result"] == SIZE


def test_a_tools_arguments_stay_exact_even_if_they_look_like_an_image(statehouse, saver):
    image = {"type": "image", "base64": DATA}
    content = [{"type": "tool_use", "id": "c", "name": "save", "input": image}]
    calls = [{"type": "tool_call", "id": "c", "name": "save", "args": image}]
    say(bot(saver, replying(content, tool_calls=calls)), "Save it.")
    (reply,) = recorded_replies(statehouse)
    assert (reply.fields["content"], reply.fields["tool_calls"]) == (content, calls)
