"""The console's pages of recorded runs and calls."""

import re
from datetime import timedelta
from html import unescape

import pytest
from statehouse.recorder import Run, fork, record, recording, sessions
from statehouse.recorder.calls import MODEL, CallRequest
from statehouse.testing import Server

from tests.helpers.console import Browser, running_console

SYSTEM_PROMPT = "Be brief. " * 600 + "Never refund <script>"
TOOLS = [{"type": "function", "function": {"name": "pay", "description": "Pay an amount."}}]
ANSWER = {"role": "assistant", "tool_calls": [{"function": {"name": "pay", "arguments": "[800]"}}]}


@pytest.fixture(scope="module")
def node():
    with Server() as server, server.client() as client, running_console(server.url) as address:
        yield client, Browser(address)


def record_conversation(recorder, *questions):
    messages = [{"role": "system", "content": SYSTEM_PROMPT}]
    for question in questions:
        messages = [*messages, {"role": "user", "content": question}]
        body = {"model": "m", "messages": messages, "tools": TOOLS}
        request = CallRequest(MODEL, "m", {"target": "POST /chat/completions", "body": body})
        call = recorder.begin_call(request)
        if isinstance(call, recording.PendingCall):
            recorder.wait(call.end({"status": 200, "body": {"choices": [{"message": ANSWER}]}}))


def test_call_page_has_the_whole_prompt_until_a_part_is_erased(node):
    client, browser = node
    questions = "first question", "long " * 300_000, "third question"
    with record("desk", "one/1", client=client) as recorder:
        record_conversation(recorder, *questions)
    run_page = browser.get("/run?run=one/1").text
    assert "[calls pay]" in run_page
    address = unescape(re.findall(r'href="(/call[^"]*)"', run_page)[-1])
    page = browser.get(address).text
    assert "Never refund <script>" not in page
    for text in (SYSTEM_PROMPT, *questions, "Pay an amount.", "pay([800])"):
        assert text in unescape(page)
    client.erase("desk", key="runs/one%2F1/requests/000001", timeout=0)
    page = browser.get(address).text
    assert "The request cannot be shown" in page
    assert "Never refund" not in page
    assert browser.get("/call?id=desk&run=one/1&call=9").status == 404


@pytest.mark.parametrize(
    "row",
    [
        "text",
        {"parts": 10**12},
        {"body": {}, "base": {"call": 1, "keep": {}}},
        {"body": {"messages": [{"parts": 1, "role": []}, 5], "tools": [1], "system": {"parts": 1}}},
        {"body": {"choices": [1]}, "text": 5},
    ],
)
def test_malformed_rows_do_not_break_the_call_page(node, row):
    client, browser = node
    client.put("odd", "runs/r/calls/000001", {"kind": MODEL, "asked_at": "2026-03-02T12:00Z"})
    for kind in ("requests", "responses"):
        client.put("odd", f"runs/r/{kind}/000001", row)
    assert browser.get("/call?id=odd&run=r&call=1").status == 200


def test_a_run_and_its_fork_have_their_own_calls_and_duration(node, monkeypatch):
    client, browser = node
    with record("scout", "two", client=client) as recorder:
        record_conversation(recorder, "Rome", "Oslo")
    heading = re.compile(r"<h1>.*?</div>", re.S)
    before = heading.search(browser.get("/run?run=two").text)[0]
    clock = recording.wall_clock
    for module in (recording, sessions):
        monkeypatch.setattr(module, "wall_clock", lambda: clock() + timedelta(hours=5))
    with fork(Run.load("scout", "two", client), 2, "scout-b", client=client) as recorder:
        record_conversation(recorder, "Rome", "Bern")
    original, forked = (browser.get(f"/run?run=two{query}").text for query in ("", "&id=scout-b"))
    assert heading.search(original)[0] == before
    assert "id=scout-b" in original
    assert ("Oslo" in original, "Bern" in original) == (True, False)
    assert ("Oslo" in forked, "Bern" in forked) == (False, True)
    assert not re.search(r"\d h\b", heading.search(forked)[0])
