"""`threads --assign-users FILE.csv` with threads that are not LangGraph's."""

import json

import pytest
from statehouse.conversations import chat_history, find_threads, tag_thread
from statehouse.integrations.chat import Chat

HELLO = {"role": "user", "content": "Hello"}


@pytest.fixture
def assign(ctl, tmp_path):
    def run(rows, *options):
        path = tmp_path / "users.csv"
        path.write_text("\n".join(["thread_id,user_id", *rows]))
        result = ctl("threads", "--assign-users", str(path), "--yes", "-o", "json", *options)
        return result.code, json.loads(result.out)

    return run


def threads_of(client, user):
    return sorted(thread.agent_id for thread in find_threads(client, metadata={"user_id": user}))


def test_a_thread_goes_by_its_own_id_or_by_its_listed_name(ctl, client, assign):
    for name in "abc":
        Chat(name, client).append(HELLO)
    code, report = assign(["a,ada", "chat/b,ada", "b,ada"])
    assert (code, report["without_user"]) == (0, ["chat/c"])
    Chat("a", client).append(HELLO)
    assert threads_of(client, "ada") == ["chat/a", "chat/b"]
    assert len(chat_history(client, "chat/a").messages) == 2
    assert ctl("forget", "user_id=ada", "--accept=no-user=1", "--yes", "--reason=r").code == 0
    assert client.list_agents() == ["chat/c"]


def test_an_id_that_two_frameworks_use_is_not_guessed(client, assign):
    Chat("7", client).append(HELLO)
    with client.begin_transaction() as tx:
        tag_thread(tx, "7", "custom")
    code, report = assign(["7,ada"])
    assert (code, list(report["failed"]), threads_of(client, "ada")) == (1, ["7"], [])
    assert assign(["7,ada"], "--framework", "chat")[0] == 0
    assert threads_of(client, "ada") == ["chat/7"]
