"""Replays recorder_format1_run.json: a run of `application` in the legacy recording format."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
from statehouse.recorder import DivergenceError, Run, fork, record, replay, tool, wrap

RECORDING_FILE = Path(__file__).with_name("recorder_format1_run.json")
CALL = {"function": {"name": "log_in", "arguments": '{"password":"example"}'}}


@dataclass
class Order:
    placed_at: datetime


def application(calls, city="Rome"):
    @tool
    def look(what, password=None):
        calls.append(what)
        return len(calls)

    def respond(request):
        calls.append(request.url.path)
        return httpx.Response(200, json={"tool_calls": [CALL]})

    http = wrap(httpx.Client(transport=httpx.MockTransport(respond), base_url="http://127.0.0.1"))
    results = [look(city), look(Order(datetime(2026, 1, 2, tzinfo=UTC)))]
    results += [look(Decimal(10)), look("door", password="example")]
    message = http.post("/chat", json={"model": "m"}).json()
    http.post("/chat", json={"model": "m", "messages": [message]})
    http.get("/search?q=1")
    http.post("/upload", content=b"\xff")
    return results


def test_replay():
    calls = []
    with replay(RECORDING_FILE):
        assert application(calls) == [1, 2, 3, 4]
    assert calls == []
    with pytest.raises(DivergenceError, match="Oslo"), replay(RECORDING_FILE):
        application(calls, "Oslo")


def test_resume_repeats_only_calls_whose_arguments_were_not_stored(statehouse):
    client, agent_id = statehouse, uuid4().hex
    for name, row in json.loads(RECORDING_FILE.read_text())["rows"].items():
        client.put(agent_id, f"runs/old{name}", row if name else row | {"state": "running"})
    calls = []
    with record(agent_id, "old", client=client):
        results = application(calls)
    assert calls == [Decimal(10), "door"]
    run = Run.load(agent_id, "old", client)
    with replay(run):
        assert application(calls) == results
    assert calls == [Decimal(10), "door"]


def test_fork(statehouse):
    client, agent_id = statehouse, uuid4().hex
    for name, row in json.loads(RECORDING_FILE.read_text())["rows"].items():
        client.put(agent_id, f"runs/old{name}", row)
    calls = []
    with fork(Run.load(agent_id, "old", client), 7, f"{agent_id}-b", client=client):
        assert application(calls) == [1, 2, 3, 4]
    assert calls == ["/search", "/upload"]
