"""The `threads` command on chats, which need no framework."""

import json

import pytest
from statehouse.conversations import tag_thread
from statehouse.integrations.chat import Chat

from tests.helpers.chat_messages import FORMATS

QUESTION = {"role": "user", "content": "Where is my order?"}


@pytest.fixture
def chats(client):
    for name, metadata in {
        "own": {"user_id": "ada", "langfuse_user_id": "ada@example.com"},
        "traced": {"user_id": "", "langfuse_user_id": "bob"},
        "custom": {**{f"name{number}": number for number in range(40)}, "customer": 7},
    }.items():
        Chat(name, client, metadata=metadata).append(QUESTION)


def users_in(result):
    assert result.code == 0, result.err
    return {thread["thread_id"]: thread["users"] for thread in json.loads(result.out)}


def test_the_user_is_the_first_name_that_has_a_value(ctl, chats):
    listed = ctl("threads", "-o", "json")
    assert users_in(listed) == {"own": ["ada"], "traced": ["bob"], "custom": []}
    assert "1 thread here has no user (no user_id or langfuse_user_id)" in listed.err
    assert "context=" in listed.err
    one = ctl("threads", "langfuse_user_id=bob")
    assert (one.lines[1].split()[:2], one.err) == (["chat/traced", "bob"], "")


def test_the_notice_is_one_line_if_no_thread_has_a_user(ctl, client):
    Chat("nightly", client).append(QUESTION)
    notice = "1 thread here has no user. To set a user_id, see `statehousectl threads --help`.\n"
    assert ctl("threads").err == notice
    assert "context=" in ctl("threads", "--help").out


def test_the_setting_names_the_user_even_of_a_thread_that_overflows(ctl, request, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_USER_METADATA", "customer, user_id")
    request.getfixturevalue("chats")
    listed = ctl("threads", "-o", "json")
    assert users_in(listed) == {"own": ["ada"], "traced": [], "custom": ["7"]}
    assert "(no customer or user_id)" in listed.err
    monkeypatch.setenv("STATEHOUSE_USER_METADATA", "account_key")
    assert "The values of account_key are redacted" in ctl("threads").err


def exported(result):
    return {thread["thread_id"]: thread for thread in map(json.loads, result.lines)}


def test_export_has_every_thread_that_matches_unless_it_is_limited(ctl, client):
    for number in range(22):
        metadata = {"plan": "free" if number else "pro", "api_key": "hunter2"}
        Chat(str(number), client, metadata=metadata).append(QUESTION)
    result = ctl("threads", "--export", "plan=free")
    assert list(exported(result)) == [str(number) for number in range(21, 0, -1)]
    assert result.err == "Exported 21 threads.\n"
    assert "hunter2" not in ctl("threads", "--export", "api_key=hunter2").out
    first = ctl("threads", "--export", "--limit", 20)
    rest = ctl("threads", "--export", "--cursor", first.err.split()[-1])
    assert (len(first.lines), list(exported(rest))) == (20, ["1", "0"])
    assert ctl("threads", "--export", "--inbox").code == 2


def test_export_marks_the_threads_that_it_could_not_read_in_full(ctl, client):
    for name in ("whole", "erased"):
        Chat(name, client).append(QUESTION, {"role": "assistant", "content": "On its way."})
    client.erase("chat/erased", key=client.list_keys("chat/erased", prefix="item/")[0])
    Chat("unknown", client).append(QUESTION, {"speaker": "bot"})
    with client.begin_transaction() as tx:
        tag_thread(tx, "foreign", "a framework without a decoder")
    result = ctl("threads", "--export")
    assert {
        name: (thread["is_complete"], len(thread["messages"]))
        for name, thread in exported(result).items()
    } == {"whole": (True, 2), "erased": (False, 1), "unknown": (False, 1), "foreign": (False, 0)}
    assert "3 could not be read in full" in result.err


@pytest.mark.parametrize("name", FORMATS)
def test_export_puts_results_directly_after_their_calls(ctl, client, name):
    Chat("ben", client).append(*FORMATS[name])
    question, calls, *results, answer = exported(ctl("threads", "--export"))["ben"]["messages"]
    assert question == {"role": "user", "content": "Refund order 1."}
    assert calls["tool_calls"][0] == {
        "id": "a",
        "type": "function",
        "function": {"name": "refund", "arguments": '{"order": 1}'},
    }
    assert [(call["id"], "tool") for call in calls["tool_calls"]] == [
        (result["tool_call_id"], result["role"]) for result in results
    ]
    assert answer == {"role": "assistant", "content": "Done."}


def test_export_keeps_images_and_pairs_calls_that_have_no_ids(ctl, client):
    image = {"type": "image_url", "image_url": {"url": "https://example.com/lamp.png"}}
    question = {"role": "user", "content": [{"type": "text", "text": "Broken:"}, image]}
    Chat("ben", client).append(
        question,
        {"role": "model", "parts": [{"function_call": {"name": name}} for name in "ab"]},
        {"parts": [{"function_response": {"name": name, "response": name}} for name in "ba"]},
    )
    first, calls, *results = exported(ctl("threads", "--export"))["ben"]["messages"]
    assert first == question
    assert {call["id"]: call["function"]["name"] for call in calls["tool_calls"]} == {
        result["tool_call_id"]: result["content"] for result in results
    }
