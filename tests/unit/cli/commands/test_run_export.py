"""`threads --export --runs` has what each run was given, and null for what is not stored."""

import json
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.conversations._threads.runs import _ERROR_TYPE
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import InvalidRequestError, conversations


def model(state):
    last = state["messages"][-1]
    if last.text == "secret crash":
        raise TimeoutError(last.text)
    if last.text == "secret stream":
        return {"messages": [AIMessage("secret", response_metadata={"model_name": "large"})]}
    uses_tool = last.type == "human" and last.text != "secret"
    message = AIMessage(
        "secret",
        tool_calls=[{"id": "1", "name": last.text, "args": {"a": "secret"}}] if uses_tool else [],
        usage_metadata={"input_tokens": 30, "output_tokens": 7, "total_tokens": 37},
        response_metadata={"model_name": "small" if uses_tool else "large"},
    )
    return {"messages": [message]}


def tools(state):
    name = state["messages"][-1].tool_calls[0]["name"]
    if name == "raises" or (name == "asks" and interrupt("secret") == "crash"):
        raise ConnectionError("secret")
    status = "error" if name == "refuses" else "success"
    return {"messages": [ToolMessage("secret", tool_call_id="1", status=status)]}


@pytest.fixture
def app(client):
    builder = StateGraph(MessagesState).add_node(model).add_node(tools)
    builder.add_edge(START, "model").add_edge("tools", "model")
    builder.add_conditional_edges(
        "model", lambda s: "tools" if s["messages"][-1].tool_calls else END
    )
    return builder.compile(StatehouseSaver(client))


@pytest.fixture
def ask(app):
    def ask(text, release, thread="t", durability=None, **metadata):
        config = {
            "configurable": {"thread_id": thread},
            "metadata": {"release": release, **metadata},
            "tags": [f"tag-{release}"],
        }
        given = text if isinstance(text, Command) else {"messages": [text]}
        with suppress(TimeoutError, ConnectionError):
            app.invoke(given, config, durability=durability)

    return ask


@pytest.fixture
def export(ctl):
    return lambda *filters: list(
        map(json.loads, ctl("threads", "--export", "--runs", *filters).lines)
    )


def releases(runs):
    return [run["metadata"] and run["metadata"].get("release") for run in runs]


def test_each_run_has_its_own_facts_and_no_text(ask, app, export, client):
    started_at = datetime.now(UTC)
    ask("works", "r1", user_id="ada", api_key="secret")
    app.update_state({"configurable": {"thread_id": "t"}}, {"messages": [("ai", "secret")]})
    for release, text in enumerate(["refuses", "raises", "secret crash", "secret stream"], 2):
        ask(text, f"r{release}")
    elapsed_s = (datetime.now(UTC) - started_at).total_seconds()

    runs = export()
    assert "secret" not in json.dumps(runs)
    assert releases(runs) == ["r1", "r2", "r3", "r4", "r5"]
    facts = "status", "error_type", "input_tokens", "output_tokens", "tool_calls"
    assert [[run[name] for name in facts] for run in runs] == [
        ["completed", None, 60, 14, [{"name": "works", "failed": False}]],
        ["completed", None, 60, 14, [{"name": "refuses", "failed": True}]],
        ["failed", "ConnectionError", 30, 7, [{"name": "raises", "failed": True}]],
        ["failed", "TimeoutError", None, None, []],
        ["completed", None, None, None, []],
    ]
    first = runs[0]
    assert (first["thread_id"], first["users"], first["tags"]) == ("t", ["ada"], ["tag-r1"])
    assert "user_id" not in runs[1]["metadata"]
    tokens = [(row["model"], row["input_tokens"]) for row in first["tokens"]]
    assert (tokens, runs[3]["tokens"]) == ([("small", 30), ("large", 30)], None)
    assert datetime.fromisoformat(first["started_at"]) > started_at
    assert 0 < sum(run["duration_s"] for run in runs) < elapsed_s
    assert [run.to_dict() for run in conversations.find_runs(client)] == runs


@pytest.mark.parametrize("skew_s", [0, -30, 30])
def test_a_resuming_run_never_gets_the_release_of_another(ask, export, monkeypatch, skew_s):
    """A checkpoint has the worker's time, and a task's result the node's."""
    clock = SimpleNamespace(now=lambda zone: datetime.now(zone) + timedelta(seconds=skew_s))
    monkeypatch.setattr("langgraph.pregel._checkpoint.datetime", clock)
    ask("asks", "r1")
    ask(Command(resume="yes"), "r2")
    ask("asks", "r3")
    ask(Command(resume="crash"), "r4")
    runs = export()
    assert [run["status"] for run in runs] == ["interrupted", "completed", "interrupted", "failed"]
    assert releases(runs) == ["r1", "r2", "r3", None]
    assert [[call["failed"] for call in run["tool_calls"]] for run in runs] == [
        [False],
        [],
        [True],
        [],
    ]
    assert runs[1]["duration_s"] is None


def test_runs_that_are_stored_at_their_end(ask, export):
    for release, text in enumerate(["secret", "secret crash", "secret"]):
        ask(text, f"r{release}", durability="exit")
    runs = export()
    assert releases(runs) == ["r0", "r1", "r2"]
    assert [(run["status"], run["input_tokens"], run["duration_s"]) for run in runs] == [
        ("completed", 30, None),
        ("failed", None, None),
        ("completed", 30, None),
    ]


def test_a_regenerated_answer_still_costs_its_tokens(ask, app, export):
    ask("secret", "r1")
    history = app.get_state_history({"configurable": {"thread_id": "t"}})
    before_answer = next(state for state in history if state.next == ("model",))
    app.invoke(None, before_answer.config | {"metadata": {"release": "r2"}})
    runs = export()
    assert releases(runs) == ["r1", "r2"]
    assert [run["input_tokens"] for run in runs] == [30, 30]


def test_the_filters_select_runs(ask, export, ctl, client):
    ask("secret crash", "r1", user_id="ada")
    middle = datetime.now(UTC).isoformat()
    ask("secret", "r2")
    ask("secret", "r3", thread="other")
    assert releases(export("--until", middle)) == ["r1"]
    assert releases(export("--since", middle)) == ["r3", "r2"]
    assert releases(export("release=r2")) == releases(export("--tag", "tag-r2")) == ["r2"]
    assert releases(export("--status", "failed")) == ["r1"]
    assert releases(export("user_id=ada")) == ["r1", "r2"]
    page = ctl("threads", "--export", "--runs", "--limit", 1)
    assert releases(export("--cursor", page.err.split()[-1])) == ["r1", "r2"]
    assert ctl("threads", "--runs").code == 2
    with pytest.raises(InvalidRequestError, match="timezone-aware"):
        conversations.find_runs(client, until=datetime.now(UTC).replace(tzinfo=None))


def test_a_chat_has_the_metadata_of_each_turn_and_no_tokens(export, client):
    call = {"id": "1", "type": "function", "function": {"name": "find", "arguments": "{}"}}
    for release in ("r1", "r2"):
        chat = Chat("c", client, metadata={"release": release, "request_id": f"q-{release}"})
        chat.append({"role": "user", "content": "secret"})
        chat.append({"role": "assistant", "tool_calls": [call]})
        chat.append({"role": "tool", "tool_call_id": "1", "content": "secret"})
        chat.append({"role": "assistant", "content": "secret"})
    first, second = export()
    assert first["metadata"] == {"release": "r1", "request_id": "q-r1"}
    assert second["metadata"] == {"release": "r2", "request_id": "q-r2"}
    assert (first["tokens"], first["input_tokens"]) == (None, None)
    assert first["tool_calls"] == [{"name": "find", "failed": None}]
    assert export("release=r1") == [first]


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("TypeError: Ada is not a function", "TypeError"),
        ("RESOURCE_EXHAUSTED: Ada asked too often", "RESOURCE_EXHAUSTED"),
        ("SAFETY", "SAFETY"),
        ("API Error: 529 Overloaded", "API Error: 529"),
        ("Ada: no such customer", None),
        ("1 validation error for Order(name='Ada')", None),
    ],
)
def test_the_type_of_an_error_quotes_nothing(error, kind):
    match = _ERROR_TYPE.match(error)
    assert (match and match[0]) == kind
