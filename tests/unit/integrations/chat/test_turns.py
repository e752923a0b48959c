"""Turns that overlap keep their own questions and answers, and approvals make a chat wait."""

import pytest
from statehouse.conversations._attribution.causes import turn_inputs
from statehouse.conversations._threads.overview import inbox_cards
from statehouse.integrations.chat import Chat

from statehouse import conversations, provenance


def play(client, events):
    """Store events such as `Q1`, `read1` or `A1`, in the run with that number. `Q1-` has none."""
    client.put("policy", "limit", 100)
    chat = Chat("ben", client)
    for event in events.split():
        with chat.step(run_id="" if event.endswith("-") else event[-1]) as step:
            if event.startswith("read"):
                step.append({"role": "tool", "content": str(step.get("policy", "limit"))})
            else:
                role = "user" if event.startswith("Q") else "assistant"
                step.append({"role": role, "content": event.rstrip("-")})


@pytest.mark.parametrize(
    ("events", "answer"),
    [
        ("Q1 Q2 read1 A1 A2", "A1"),
        ("Q1 Q2 read1 A2 A1", "A1"),
        ("Q1 read1 Q2 A2 A1", "A1"),
        ("Q2 Q1 read1 A1 A2", "A1"),
        ("Q1 Q2 read1 A2", None),
        ("Q1 read1 Q2 A2", None),
        ("Q1 Q2 read1 A2 A3", "A3"),  # Run 3 retries.
        ("Q1- read1 A2 Q3- A3", "A2"),
        ("Q1- read1 Q2- A2 A1", "A1"),
        ("Q1 read1 A1 Q21 A21", "A1"),  # One run id for the whole chat.
    ],
)
def test_a_read_has_the_question_and_answer_of_its_own_turn(statehouse, events, answer):
    play(statehouse, events)
    (reader,) = conversations.impact(statehouse, "policy", "limit").readers
    assert (reader.answer and reader.answer.text) == answer
    assert turn_inputs(statehouse, reader).question == "Q1"
    if answer:
        (origin,) = provenance.trace(statehouse, answer, thread="chat/ben").origins
        assert (origin.question, [read.key for read in origin.reads]) == ("Q1", ["limit"])


def test_each_turn_reads_in_one_piece_also_in_a_fork(statehouse):
    play(statehouse, "Q1 Q2 read1 A2 A1")
    statehouse.fork("chat/ben", "chat/fork")
    for agent_id in ("chat/ben", "chat/fork"):
        runs = conversations.read(statehouse, agent_id).runs
        texts = {run.id: [step.messages[0].text for step in run.steps] for run in runs}
        assert texts == {"1": ["Q1", "100", "A1"], "2": ["Q2", "A2"]}


def request(name, **fields):
    call = {"type": "tool-call", "toolCallId": f"call-{name}", "toolName": name, "input": {}}
    asked = {"type": "tool-approval-request", "approvalId": name, "toolCallId": f"call-{name}"}
    return {"role": "assistant", "content": [call, asked | fields]}


def response(name, approved=True):
    part = {"type": "tool-approval-response", "approvalId": name, "approved": approved}
    return {"role": "tool", "content": [part]}


def waiting_for(client):
    threads = conversations.find_threads(client, status="waiting")
    stops = [card.stop for card in inbox_cards(client, threads, client.head().commit_ts)]
    assert all(stop.questions for stop in stops)
    return [question.tool_calls[0].name for stop in stops for question in stop.questions]


def test_a_chat_waits_until_each_approval_is_answered(statehouse):
    chat = Chat("ben", statehouse)
    chat.append({"role": "user", "content": "Q1"}, request("refund"))
    (_, step) = conversations.read(statehouse, "chat/ben").steps
    assert (step.status, step.messages[0].text) == ("interrupted", "")
    chat.append({"role": "user", "content": "Q2"}, request("notify"))
    chat.append({"role": "assistant", "content": "Another turn's answer"})
    assert waiting_for(statehouse) == ["refund", "notify"]
    chat.append(response("refund"))
    assert waiting_for(statehouse) == ["notify"]
    chat.append(response("notify", approved=False))
    assert waiting_for(statehouse) == []
    conversation = conversations.read(statehouse, "chat/ben")
    assert conversation.interrupts == ()
    assert conversation.steps[-1].lines() == ['approval notify = "denied"']
    chat.pop()
    assert waiting_for(statehouse) == ["notify"]


def test_automatic_approvals_do_not_wait_and_ui_messages_do(statehouse):
    chat = Chat("ben", statehouse)
    chat.append(request("lookup", isAutomatic=True))
    assert waiting_for(statehouse) == []
    part = {"type": "tool-refund", "toolCallId": "c", "state": "approval-requested"}
    chat.append({"role": "assistant", "parts": [part | {"approval": {"id": "a"}}]})
    assert waiting_for(statehouse) == ["refund"]


def test_an_append_can_be_repeated_after_the_status_has_changed(statehouse):
    chat = Chat("ben", statehouse)
    chat.append(request("refund"))
    note = {"role": "user", "content": "Still there?"}
    first = chat.append(note, idempotency_key="note")
    chat.append(response("refund"))
    assert chat.append(note, idempotency_key="note").keys == first.keys
    assert waiting_for(statehouse) == []
