"""`chats/*` over HTTP writes the same chats as the Python class."""

import math
from uuid import uuid4

import pytest
from statehouse.integrations.chat import Chat

from statehouse import conversations
from tests.fixtures import gateways
from tests.helpers.chat_messages import FORMATS
from tests.helpers.gateway import put

HI = {"role": "user", "content": "hi"}


server = gateways.of_statehouse_server


@pytest.fixture
def gateway(server, statehouse):
    return server._replace(namespace=statehouse.namespace)


def test_a_step_is_attributed_and_can_be_repeated(gateway, statehouse):
    statehouse.put("policy", "limit", 100)
    request = {
        "chat_id": "ben",
        "messages": FORMATS["ai-sdk"],
        "reads": [gateway.call("state/get", agent_id="policy", key="limit")["receipt"]],
        "writes": [put("orders", "1", 80)],
        "after": "",
        "metadata": {"user_id": 7},
        "run_id": "r",
        "language": "typescript",
    }
    key = uuid4().hex
    first, repeat = (
        gateway.request("chats/append", request, idempotency_key=key).body for _ in range(2)
    )
    assert (first["duplicate"], repeat) == (False, first | {"duplicate": True})
    assert gateway.error("chats/append", request) == (409, "Conflict", "no")

    assert Chat("ben", statehouse).messages() == FORMATS["ai-sdk"]
    (reader,) = conversations.impact(statehouse, "policy", "limit").readers
    assert (reader.metadata.run_id, reader.answer.text) == ("r", "Done.")
    step = conversations.written_by(statehouse, "orders", "1").steps[-1]
    assert step.tools == ("refund", "notify")
    assert step.resume.code("retry").startswith('const chat = new Chat("retry", client);')
    (thread,) = conversations.find_threads(statehouse, metadata={"user_id": 7})
    assert thread.thread_id == "ben"


def test_messages_are_replaced_once_and_other_keys_never(gateway, statehouse):
    old = Chat("ben", statehouse, metadata={"user_id": 7}).append(HI, HI)
    edited = {"role": "user", "content": "hello"}
    request = {"chat_id": "ben", "messages": [edited], "after": old.last_key}
    assert gateway.error("chats/append", request | {"replaces": ["other"]})[0] == 400
    request["replaces"] = old.keys[1:]
    for key in [uuid4().hex] * 2:
        assert gateway.request("chats/append", request, idempotency_key=key).status == 200
    page = gateway.call("chats/read", chat_id="ben")
    assert (page["messages"], page["metadata"]) == ([HI, edited], {"user_id": ["7"]})


def test_a_deleted_chat_names_its_user_until_it_is_erased(gateway):
    gateway.call("chats/append", chat_id="ben", messages=[HI], metadata={"user_id": 7})
    for erase, users in [(False, ["7"]), (True, [])]:
        gateway.call("chats/delete", chat_id="ben", erase=erase)
        assert gateway.call("chats/read", chat_id="ben")["former_users"] == users


def test_an_agent_that_the_application_uses_is_foreign_to_a_chat(gateway, statehouse):
    statehouse.put("chat/settings", "model", "large")
    statehouse.put("chat/queue", "job", 1)
    statehouse.delete("chat/queue", "job")
    with statehouse.lease("chat/lock", "nightly"), statehouse.begin_transaction() as tx:
        tx.set_attributes("chat/tagged", {"team": "billing"})
    for chat_id, erase in [("deleted", False), ("erased", True)]:
        title = put(f"chat/{chat_id}", "title", "Hi")
        gateway.call("chats/append", chat_id=chat_id, messages=[HI], writes=[title])
        gateway.call("chats/delete", chat_id=chat_id, erase=erase)
    chat_ids = ["settings", "queue", "lock", "tagged", "deleted", "erased", "new"]
    foreign = [name for name in chat_ids if gateway.call("chats/read", chat_id=name)["is_foreign"]]
    assert foreign == ["settings", "queue", "lock", "tagged"]


def test_a_rejected_step_stores_nothing(gateway, statehouse):
    request = {"chat_id": "ben", "messages": [HI], "writes": [put("orders", "1", 80)]}
    for change, status in [
        ({"preconditions": [{"agent_id": "orders", "key": "1", "version": 3}]}, 409),
        ({"writes": [put("orders", "1", "\ud83d")]}, 400),
        ({"messages": []}, 400),
        ({"messages": ["hi"]}, 400),
    ]:
        assert gateway.error("chats/append", request | change)[::2] == (status, "no")
    assert list(statehouse.replay()) == []


def test_half_an_emoji_survives_and_pages_join_up(gateway, statehouse):
    chat_id, cut = "ben \ud83d", {"role": "user", "content": "cut \ud83d", "\udc00": 2**70}
    fields = {"chat_id": chat_id, "metadata": {"name": "\ud83d"}, "tags": ["\ud83d"]}
    keys = gateway.call("chats/append", messages=[HI, cut], **fields)["keys"]
    keys += Chat(chat_id, statehouse).append(cut | {"file": b"\xff", "score": math.inf}).keys
    last = gateway.call("chats/read", chat_id=chat_id, limit=2)
    assert last["messages"] == [cut, cut | {"file": "/w==", "score": None}]
    chat = Chat(chat_id, statehouse)
    statehouse.delete(chat.agent_id, keys[0])
    at = last["served_at"]
    first = gateway.call("chats/read", chat_id=chat_id, before=last["earlier"], at=at)
    assert (first.pop("position"), last["position"]["parent"]) == (None, last["keys"][-1])
    assert (first, last["keys"]) == (
        {"messages": [HI], "keys": keys[:1], "earlier": None, "served_at": at}
        | {"metadata": {"name": ["\\ud83d"]}, "former_users": [], "is_foreign": False},
        keys[1:],
    )
    assert gateway.call("history/conversation", agent_id=chat.agent_id)


def test_a_key_that_is_not_a_message_is_a_typed_error(gateway, statehouse):
    statehouse.put("chat/ben", "item/1", b"\xff")
    assert gateway.error("chats/read", {"chat_id": "ben"})[1] == "TypeMismatch"


@pytest.mark.parametrize("erase", [False, True])
def test_delete(gateway, statehouse, erase):
    gateway.call("chats/append", chat_id="ben", messages=[HI | {"content": "secret"}])
    for _ in range(2):
        gateway.call("chats/delete", chat_id="ben", erase=erase)
    assert gateway.call("chats/read", chat_id="ben")["messages"] == []
    assert ("secret" in str([event.to_dict() for event in statehouse.replay()])) is not erase
