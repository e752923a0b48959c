"""Sessions and chats keep the turns that they went back on. LangGraph is in tests/frameworks."""

import pytest
from statehouse.conversations._threads.text_search import TextQuery, search_conversation
from statehouse.integrations.chat import Chat

from statehouse import conversations


@pytest.fixture
def client(statehouse):
    return statehouse


def say(chat, *texts):
    for text in texts:
        chat.append({"role": "user" if text.startswith("q") else "assistant", "content": text})


def shown(client, agent_id, limit=None):
    """The texts of all pages, with the abandoned ones in parentheses."""
    texts, before = [], None
    while True:
        page = conversations.read(client, agent_id, limit=limit, before=before)
        texts[:0] = [
            f"({message.text})" if step.is_abandoned else message.text
            for step in page.all_steps
            for message in step.messages
        ]
        before = page.earlier
        if before is None:
            return " ".join(texts)


@pytest.mark.parametrize("limit", [None, 1, 2, 3])
def test_a_chat_keeps_what_was_popped(client, limit):
    chat = Chat("c", client)
    say(chat, "q1", "a1")
    chat.pop()
    say(chat, "a2")
    chat.pop()
    say(chat, "a3", "q2", "a4")
    chat.pop()
    chat.pop()
    say(chat, "q3", "a5")
    chat.pop()
    assert shown(client, chat.agent_id, limit) == "q1 (a1) (a2) a3 (q2) (a4) q3 (a5)"
    conversation = conversations.read(client, chat.agent_id)
    assert [len(branch.steps) for branch in conversation.abandoned] == [1, 1, 2, 1]
    assert [message.text for message in conversation.messages] == ["q1", "a3", "q3"]
    (hit,) = search_conversation(client, chat.agent_id, None, TextQuery("a4"), 10).hits
    assert hit.step.is_abandoned


def test_an_erased_message_is_not_an_abandoned_one(client):
    chat = Chat("c", client, erase_on_delete=True)
    say(chat, "q1", "a1")
    chat.pop()
    say(chat, "a2")
    assert shown(client, chat.agent_id) == "q1 a2"


def test_a_chat_that_reuses_an_id_has_nothing_of_the_deleted_one(client):
    chat = Chat("c", client)
    say(chat, "q1", "a1")
    chat.pop()
    chat.delete()
    say(chat, "q2", "a2")
    assert shown(client, chat.agent_id) == "q2 a2"


@pytest.mark.parametrize("limit", [None, 1, 2, 3, 4])
def test_claude_keeps_the_branch_before_an_earlier_message_was_resumed(client, limit):
    client.put("claude/p/s", "summary", {})
    parents = {"q1": None, "a1": "q1", "q2": "a1", "a2": "q2", "q3": "a1", "a3": "q3"}
    for uuid, parent in parents.items():
        kind = "user" if uuid.startswith("q") else "assistant"
        entry = {"type": kind, "uuid": uuid, "parentUuid": parent, "message": {"content": uuid}}
        client.append("claude/p/s", "entry//", entry)
    assert shown(client, "claude/p/s", limit) == "q1 a1 (q2) (a2) q3 a3"


@pytest.mark.parametrize("limit", [None, 1, 2, 3, 4])
def test_adk_keeps_rewound_events(client, limit):
    agent_id = "google-adk/app/ada/s"
    client.put(agent_id, "session", {})

    def turn(number):
        for author, text in (("user", f"q{number}"), ("bot", f"a{number}")):
            content = {"parts": [{"text": text}]}
            event = {"author": author, "invocation_id": f"run{number}", "content": content}
            client.append(agent_id, "event/", event)

    turn(1)
    turn(2)
    rewind = {"author": "user", "actions": {"rewind_before_invocation_id": "run2"}}
    client.append(agent_id, "event/", rewind)
    turn(3)
    assert shown(client, agent_id, limit) == "q1 a1 (q2) (a2) q3 a3"
