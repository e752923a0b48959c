"""`explain` tells whether the model or the code lost a fact. The provider's log is the truth."""

import json
from contextlib import closing
from typing import TypedDict

import openai
import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, StateGraph
from pydantic import BaseModel, ValidationError
from statehouse.conversations.model import TokenUsage
from statehouse.integrations.langgraph import StatehouseSaver, read_requests
from statehouse.integrations.langgraph._runtime import model_calls

from tests.frameworks.langgraph.requests import fixtures
from tests.frameworks.support.langgraph_support import Model
from tests.frameworks.support.model_requests_support import config_of, explain, recorded_replies

FACT = "Units from Harlow were recalled."
CODE_LOST_THEM = "the model's reply had them, but the step's result did not"
MODEL_LOST_THEM = "the model's reply did not have them"


class Notes(TypedDict):
    notes: str


class Recall(BaseModel):
    town: str
    count: int


server = fixtures.server


@pytest.fixture
def run(statehouse):
    """Run a graph whose nodes each rewrite the notes with one of some functions."""

    def run(*functions, notes=FACT, **options):
        nodes = [
            (f"node{number}", lambda state, rewrite=rewrite: {"notes": rewrite(state["notes"])})
            for number, rewrite in enumerate(functions, 1)
        ]
        builder = StateGraph(Notes).add_sequence(nodes).add_edge(START, "node1")
        graph = builder.compile(StatehouseSaver(statehouse, record_requests=True))
        graph.invoke({"notes": notes} if notes else {}, config_of(), **options)

    return run


follow = fixtures.follow


def first_line(model):
    return lambda notes: model.invoke(notes).text.partition("\n")[0]


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        ("It is quiet.", MODEL_LOST_THEM),
        ("", "the model's reply was empty"),
        (f"It is quiet.\n{FACT}", CODE_LOST_THEM),
        (FACT, "the model's reply and the step's result had them (field notes)"),
    ],
)
def test_the_model_and_the_code_are_told_apart(server, run, follow, capsys, reply, verdict):
    server.script = [reply]
    run(first_line(server.openai()))
    assert f"call 1; {verdict}" in follow()
    (call,) = json.loads(explain(capsys, "t", "--request", "-o", "json"))
    assert [item["content"] for item in call["replies"]] == server.replies
    assert [item["content"] for item in call["messages"]] == [FACT]


def test_a_loss_in_an_earlier_turn_has_its_call(server, run, follow):
    server.script = [f"It is quiet.\n{FACT}"]
    run(first_line(server.openai()))
    run(first_line(server.openai()), notes=None)
    assert f"call 1; {CODE_LOST_THEM} model's reply: It is quiet. {FACT} removed" in follow()


def test_words_that_only_a_reply_had_have_come_up(server, run, follow):
    server.script = ["Ask.", f"It is quiet.\n{FACT}", "Buy it."]
    run(*[first_line(server.openai())] * 3, notes="Is it good?")
    shown = follow()
    assert "call 1; the words had not come up yet" in shown
    assert f"call 2; {CODE_LOST_THEM}" in shown
    assert "call 3 last step" in shown
    assert "A model wrote these words, but no step was found that stored them" in shown


def test_words_that_only_an_earlier_turns_reply_had_are_not_called_absent(server, run, follow):
    server.script = [f"It is quiet.\n{FACT}"]
    run(first_line(server.openai()), notes="Is it good?")
    run(first_line(server.openai()), notes="Is it cheap?")
    shown = follow()
    assert f"call 1; {CODE_LOST_THEM}" in shown
    assert "A model wrote these words, but no step was found that stored them" in shown


@pytest.mark.parametrize("second_call", ["rewrites", "judges"])
def test_a_step_with_two_calls_leaves_open_what_lost_the_words(server, run, follow, second_call):
    server.script, ask = [FACT, "It is quiet."], first_line(server.openai())

    def answer(notes):
        draft = ask(notes)
        second_reply = ask(draft)
        return second_reply if second_call == "rewrites" else draft[:5]

    run(answer)
    shown = follow()
    assert "call 1; the model's reply had them; either the step's code or one of its later" in shown
    assert f"call 2; {MODEL_LOST_THEM}" in shown


def test_a_model_that_only_thought_of_the_words_lost_them(run, follow):
    blocks = [{"type": "thinking", "thinking": FACT}, {"type": "text", "text": "It is quiet."}]
    run(first_line(Model(reply=lambda _: AIMessage(blocks))))
    assert f"{MODEL_LOST_THEM} (only its reasoning had them)" in follow()


def test_a_record_without_a_reply_blames_neither(server, run, follow, capsys, monkeypatch):
    monkeypatch.setattr(model_calls, "reply_parts", lambda _: [])
    run(first_line(server.openai()))
    assert "call 1; the step's result did not have them" in follow()
    assert "reply" not in follow()
    assert explain(capsys, "t", "--request").endswith("[no reply was recorded]")


def test_a_run_that_is_one_step_says_only_what_the_reply_had(server, run, follow):
    server.script = [f"It is quiet.\n{FACT}"]
    run(first_line(server.openai()), durability="exit")
    assert "call 1; the model's reply had them model's reply:" in follow()


def cut_off(response):
    if "choices" in response:
        response["choices"][0]["finish_reason"] = "length"
    elif "output" in response:
        response.update(status="incomplete", incomplete_details={"reason": "max_output_tokens"})
    else:
        response["stop_reason"] = "max_tokens"


@pytest.mark.parametrize("reason", ["length", "max_output_tokens", "max_tokens"])
def test_a_reply_that_was_cut_off_says_so(server, run, follow, capsys, reason):
    models = {
        "length": server.openai,
        "max_output_tokens": lambda: server.openai(use_responses_api=True),
        "max_tokens": server.anthropic,
    }
    server.script, server.edit = ["Units from"], cut_off
    run(first_line(models[reason]()))
    assert f"{MODEL_LOST_THEM} (stop reason: {reason})" in follow()
    assert f"[reply, stop reason: {reason}] Units from" in explain(capsys, "t", "--request")


def test_a_reply_that_was_cut_off_after_the_words_says_so(server, run, follow):
    server.script, server.edit = ['{"town": "Harlow", "cou'], cut_off
    with pytest.raises(openai.LengthFinishReasonError):
        run(server.openai().with_structured_output(Recall).invoke)
    assert "reply had them (stop reason: length), and then the step failed" in follow()


def test_an_invalid_tool_call_is_in_the_reply(server, run, follow, capsys):
    def call_tool(response):
        function = {"name": "Recall", "arguments": "{town: Harlow}"}
        call = {"id": "c", "type": "function", "function": function}
        response["choices"][0]["message"]["tool_calls"] = [call]

    server.edit = call_tool
    model = server.openai().with_structured_output(
        Recall, method="function_calling", include_raw=True
    )
    run(lambda notes: str(model.invoke(notes)["parsed"]))
    assert CODE_LOST_THEM in follow()
    assert 'invalid call: Recall("{town: Harlow}")' in explain(capsys, "t", "--request")


def test_structured_output_is_searched_without_its_escapes(server, run, follow):
    server.script = [json.dumps({"town": "Near\nMünster", "count": 3})]
    model = server.openai().with_structured_output(Recall)
    run(lambda notes: str(model.invoke(notes).count), notes="Münster")
    assert CODE_LOST_THEM in follow("Münster")


@pytest.mark.parametrize("use_responses_api", [False, True])
def test_structured_output_that_fails_its_step(statehouse, server, run, follow, use_responses_api):
    server.script = ['{"town": "Harlow"}']
    model = server.openai(use_responses_api=use_responses_api).with_structured_output(Recall)
    with pytest.raises(ValidationError):
        run(model.invoke)
    assert [reply.message.text for reply in recorded_replies(statehouse)] == server.replies
    assert "the model's reply had them, and then the step failed" in follow()
    assert not any("secret-cookie" in str(row.value) for row in statehouse.scan_prefix("t", ""))
    (request,) = read_requests(statehouse, "t")
    assert (request.error, request.usage) == ("ValidationError", TokenUsage(10, 5))


@pytest.mark.parametrize("choices", [1, 2])
def test_a_request_is_read_with_its_replies_and_its_usage(statehouse, server, run, choices):
    server.script = [f"It is quiet.\n{FACT}"]
    server.edit = lambda response: response.update(choices=response["choices"] * choices)
    run(first_line(server.openai(n=choices)))
    (request,) = read_requests(statehouse, "t")

    assert [reply["content"] for reply in request.replies] == server.replies * choices
    assert (request.error, request.usage) == (None, TokenUsage(10, 5))
    assert json.loads(json.dumps(request.to_dict()))["usage"]["output_tokens"] == 5


def test_a_rejected_call_has_no_reply(statehouse, server, run, follow):
    with pytest.raises(openai.BadRequestError) as raised:
        run(first_line(server.openai("broken")))
    assert "reply" not in follow()
    (request,) = read_requests(statehouse, "t")
    assert (request.replies, request.error, request.usage) == ([], raised.typename, None)


def test_a_stream_that_the_code_abandons_does_not_blame_the_model(server, run, follow, capsys):
    def first_chunk(notes):
        with closing(server.openai().stream(notes)) as chunks:
            return next(chunks).text

    server.script = ["It is quiet, but avoid Harlow."]
    run(first_chunk)
    assert "the model's reply was interrupted by GeneratorExit before it had them" in follow()
    assert explain(capsys, "t", "--request").endswith("GeneratorExit] It is quiet, bu")
