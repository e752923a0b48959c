"""The chat history of chats, and its arguments. LangGraph's is tested in tests/frameworks."""

import json
from base64 import urlsafe_b64encode

import pytest
from statehouse.integrations.chat import Chat
from statehouse.integrations.chat.layout import COMPACTED

from statehouse import InvalidRequestError, NotFoundError, conversations, provenance
from tests.helpers.chat_history import history_of
from tests.helpers.gateway import running_gateway


def message(text):
    return {"role": "user" if text.startswith("q") else "assistant", "content": text}


def say(chat, turns):
    texts = [text for number in range(turns) for text in (f"q{number}", f"a{number}")]
    for text in texts:
        chat.append(message(text))
    return texts


def test_only_what_the_user_wrote_and_saw_is_listed(statehouse):
    chat = Chat("c", statehouse)
    call = {"id": "1", "function": {"name": "look_up", "arguments": "{}"}}
    chat.append({"role": "system", "content": "rules"})
    chat.append(message("q0"))
    chat.append({"role": "assistant", "tool_calls": [call], "reasoning": "hm"})
    chat.append({"role": "tool", "tool_call_id": "1", "content": "secret"})
    chat.append(message("wrong"))
    chat.pop()
    chat.append(message("a0"))
    assert history_of(statehouse, chat.agent_id) == "q0 a0"
    assert history_of(statehouse, chat.agent_id, include=["abandoned"]) == "q0 (wrong) a0"


def test_a_text_beside_a_tool_call_is_no_answer_but_a_second_reply_is(
    statehouse, statehouse_server
):
    chat = Chat("c", statehouse)
    call = {"id": "1", "function": {"name": "look_up", "arguments": "{}"}}
    chat.append(message("q0"))
    chat.append(message("looking") | {"tool_calls": [call]})
    chat.append({"role": "tool", "tool_call_id": "1", "content": "secret"})
    assert history_of(statehouse, chat.agent_id) == "q0 <unfinished>"
    assert conversations.read(statehouse, chat.agent_id).runs[-1].status == "pending"
    chat.append(message("a0"))
    chat.append(message("colleague"))
    assert history_of(statehouse, chat.agent_id) == "q0 a0 colleague"
    with running_gateway(statehouse_server.url) as server:
        gateway = server._replace(namespace=statehouse.namespace)
        page = gateway.call("history/chat", agent_id=chat.agent_id, include=["intermediate"])
    kinds = [item["kind"] for item in page["messages"]]
    assert kinds == ["question", "intermediate", "answer", "answer"]


def test_an_answer_with_a_hosted_tool_has_only_its_text(statehouse):
    chat = Chat("c", statehouse)
    blocks = [
        {"type": "compaction", "content": "secret"},
        {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}},
        {"type": "web_search_tool_result", "tool_use_id": "s", "content": "secret"},
        {"type": "text", "text": "30 days", "citations": [{}]},
        {"type": "text", "text": "."},
    ]
    chat.append(message("q0"))
    chat.append({"role": "assistant", "content": blocks})
    assert history_of(statehouse, chat.agent_id) == "q0 30 days."


def test_the_http_api_pages_a_chat_whose_start_was_dropped(statehouse, statehouse_server):
    chat = Chat("c", statehouse)
    texts = say(chat, 20)
    with running_gateway(statehouse_server.url) as server:
        gateway = server._replace(namespace=statehouse.namespace)
        gateway.call("chats/append", chat_id="c", messages=[], replaces=chat.read().keys[:10])
        assert chat.messages()[0] == message("q5")
        last = gateway.call("history/chat", agent_id=chat.agent_id, limit=25)
        first = gateway.call("history/chat", agent_id=chat.agent_id, before=last["earlier"])
    messages = first["messages"] + last["messages"]
    assert [item["text"] for item in messages] == texts
    assert len({item["id"] for item in messages}) == len(texts)
    assert (first["earlier"], first["gaps"]) == (None, [])
    assert history_of(statehouse, chat.agent_id) == " ".join(texts)


def test_an_erased_message_is_a_gap(statehouse):
    chat = Chat("c", statehouse)
    say(chat, 20)
    statehouse.erase(chat.agent_id, key=chat.read().keys[3])
    assert history_of(statehouse, chat.agent_id).startswith("q0 a0 q1 <erased> q2 a2")


def test_a_page_in_the_middle_reads_no_later_commits(statehouse, monkeypatch):
    chat = Chat("c", statehouse)
    say(chat, 60)
    cursor = conversations.chat_history(statehouse, chat.agent_id, limit=100).earlier
    cursor = conversations.chat_history(statehouse, chat.agent_id, limit=2, before=cursor).earlier
    counts, events = [], conversations.Source.events

    async def counting(*arguments, **options):
        found = await events(*arguments, **options)
        counts.append(len(found))
        return found

    monkeypatch.setattr(conversations.Source, "events", counting)
    conversations.chat_history(statehouse, chat.agent_id, limit=2, before=cursor)
    assert 0 < max(counts) < 20


def test_no_cursor_leads_to_a_deleted_chat_with_the_same_id(statehouse):
    chat = Chat("c", statehouse)
    chat.append(message("q-of-ada"))
    with chat.step(reason=COMPACTED) as step:
        step.append(message("summary"))
    commits = range(statehouse.head().commit_ts - 2, statehouse.head().commit_ts + 4)
    chat.delete()
    chat.append(message("q-of-bob"))
    for commit_ts in commits:
        fields = [f"{commit_ts}@", "", 2**40, statehouse.head().commit_ts]
        forged = urlsafe_b64encode(json.dumps(fields).encode()).decode()
        with pytest.raises(InvalidRequestError, match="not of this chat"):
            conversations.chat_history(statehouse, chat.agent_id, before=forged)


@pytest.mark.parametrize(
    "options",
    [
        {"limit": 0},
        {"limit": None},
        {"before": "x"},
        {"before": ""},
        {"before": 7},
        {"include": "abandoned"},
        {"include": ["drafts"]},
        {"include": None},
    ],
)
def test_bad_arguments_are_rejected(statehouse, options):
    with pytest.raises(InvalidRequestError):
        conversations.chat_history(statehouse, "chat/c", **options)


def test_an_agent_that_is_no_thread_is_not_found(statehouse):
    statehouse.put("profile", "name", "Ada")
    for agent_id in ("profile", "missing"):
        with pytest.raises(NotFoundError):
            conversations.chat_history(statehouse, agent_id)


def test_a_trace_counts_a_regenerated_answer_as_told(statehouse):
    chat = Chat("c", statehouse, metadata={"user_id": "ada"})
    chat.append(message("q0"))
    chat.append(message("Refunds take 90 days."))
    chat.pop()
    chat.append(message("Refunds take 30 days."))
    (customer,) = provenance.trace(statehouse, "90 days", thread=chat.agent_id).customers
    assert customer.exposure == "told"
