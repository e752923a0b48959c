"""A password that a model passes to a tool is not stored, and its run can still be used."""

import json
from contextlib import suppress
from decimal import Decimal
from unittest.mock import Mock
from uuid import uuid4

import httpx
import pydantic
import pytest
from statehouse.recorder import (
    DivergenceError,
    Run,
    digests,
    fork,
    record,
    replay,
    tool,
    wrap,
)

PASSWORD = "Q~Z"


class Agent:
    """Its model streams a call of `log_in`, one character at a time."""

    def __init__(self):
        self.requests = 0
        self.passwords = []
        self.http = wrap(httpx.Client(transport=httpx.MockTransport(self.respond)))

    def respond(self, request):
        self.requests += 1
        calls = [
            {"index": 0, "function": {"arguments": character}}
            for character in json.dumps({"password": PASSWORD})
        ]
        events = [json.dumps({"choices": [{"delta": {"tool_calls": [call]}}]}) for call in calls]
        text = "".join(f"data: {event}\n\n" for event in events)
        return httpx.Response(200, text=text, headers={"content-type": "text/event-stream"})

    def ask(self, *messages):
        text = self.http.post(
            "http://127.0.0.1/chat", json={"model": "m", "messages": messages}
        ).text
        deltas = [json.loads(event[5:])["choices"][0]["delta"] for event in text.split("\n\n")[:-1]]
        return "".join(delta["tool_calls"][0]["function"]["arguments"] for delta in deltas)

    def log_in(self, password):
        self.passwords.append(password)
        return "ok"

    def work(self):
        arguments = json.loads(self.ask())
        result = tool(self.log_in)(**arguments)
        call = {"function": {"arguments": json.dumps(arguments, separators=(",", ":"))}}
        self.ask({"tool_calls": [call]}, {"content": result})


@pytest.fixture
def name():
    return uuid4().hex


def test_run_with_a_secret_replays_and_never_calls_a_tool_with_the_placeholder(statehouse, name):
    agent = Agent()
    with record(name, "run", client=statehouse):
        agent.work()
    assert "~" not in str(list(statehouse.replay(name)))
    run = Run.load(name, "run", statehouse)
    with replay(run):
        agent.work()
    for session in (replay(run, serve=["model"]), fork(run, 2, f"{name}-b", client=statehouse)):
        with pytest.raises(DivergenceError, match="secret that is not recorded"), session:
            agent.work()
    assert (agent.requests, agent.passwords) == (2, [PASSWORD])


def test_resumed_run_calls_the_model_again_for_the_secret(statehouse, name):
    agent = Agent()
    with suppress(TimeoutError), record(name, "run", client=statehouse):
        agent.ask()
        raise TimeoutError
    with record(name, "run", client=statehouse):
        agent.work()
    assert agent.passwords == [PASSWORD]
    with replay(Run.load(name, "run", statehouse)):
        agent.work()


def test_url_path_is_in_no_reason_and_is_redacted(statehouse, name):
    with record(name, "run", client=statehouse, redact=lambda text: text.replace("~ada", "user")):
        Agent().http.get("http://127.0.0.1/people/~ada")
    assert "~" not in str(list(statehouse.replay(name)))
    assert all("people" not in event.metadata.reason for event in statehouse.replay(name))


class Order(pydantic.BaseModel):
    total: Decimal = Decimal(1)
    page: pydantic.HttpUrl = pydantic.HttpUrl("http://127.0.0.1/")
    pin: pydantic.SecretStr = pydantic.SecretStr("~1")
    note: str = pydantic.Field("~a", exclude=True)


@pytest.mark.parametrize("change", [{"total": 2}, {"pin": "~2"}, {"note": "~b"}])
def test_pydantic_models_differ_in_masked_and_excluded_fields(statehouse, name, change):
    check = tool(lambda order: str(order.total))
    with record(name, "run", client=statehouse):
        check(Order())
    run = Run.load(name, "run", statehouse)
    assert run.calls[0].request["arguments"]["order"]["total"] == "1"
    assert "~" not in str(run.calls)
    with replay(run):
        assert check(Order()) == "1"
    with pytest.raises(DivergenceError), replay(run):
        check(Order(**change))


def test_resumed_run_is_not_served_a_masked_secret(statehouse, name):
    order = tool(lambda: Order(pin="~2"), load=Order.model_validate)
    with suppress(TimeoutError), record(name, "run", client=statehouse):
        order()
        raise TimeoutError
    with record(name, "run", client=statehouse):
        assert order().pin.get_secret_value() == "~2"


def test_text_that_looks_like_a_placeholder_does_not_stop_a_recording(statehouse, name):
    with record(name, "run", client=statehouse):
        assert tool(lambda text: len(text))("<redacted:abcdefghijklmn>") == 25


class Line(pydantic.BaseModel):
    number: int
    note: str = pydantic.Field("", exclude=True)


def test_list_of_models_costs_one_slow_digest(statehouse, name, monkeypatch):
    scrypt = Mock(wraps=digests.scrypt)
    monkeypatch.setattr(digests, "scrypt", scrypt)
    reverse = tool(lambda lines: lines[::-1])
    with record(name, "run", client=statehouse):
        reverse([Line(number=number) for number in range(5)])
    assert scrypt.call_count == 1
