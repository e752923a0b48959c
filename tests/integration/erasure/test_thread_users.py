"""A thread stays its user's until it is erased."""

import pytest
from statehouse.conversations import find_threads
from statehouse.conversations._decoding.tagging import attribute_value
from statehouse.integrations.chat import Chat
from statehouse.models.attributes import AttributeHistory

from statehouse import InvalidRequestError
from tests.fixtures import clients, nodes

MESSAGE = {"role": "user", "content": "call 555-0199"}
LONG = "x" * 300


server = nodes.server
client = clients.of_server_in_new_namespace


def append(client, chat_id="t", **labels):
    Chat(chat_id, client, **labels).append(MESSAGE)


def labels(client):
    (thread,) = find_threads(client)
    return thread.metadata, thread.tags


def ever(client, user, name="user_id"):
    return [agent.agent_id for agent in client.tooling.attribute_history({name: user})]


def test_tags_replace_only_tags_and_metadata_only_its_names(client):
    append(client, metadata={"user_id": "ada", "plan": "free", "city": "Oslo"}, tags=["new"])
    append(client, tags=["escalated"])
    append(client, metadata={"plan": "pro", "city": None, "user_id": None})
    assert labels(client) == ({"user_id": ("ada",), "plan": ("pro",)}, ("escalated",))
    append(client, tags=[])
    assert labels(client) == ({"user_id": ("ada",), "plan": ("pro",)}, ())


def test_labels_that_are_not_indexed_are_replaced_in_the_same_way(client):
    def has(**filters):
        return bool(find_threads(client, **filters))

    append(client, metadata={"request_id": "r1", "note": "short"}, tags=[LONG])
    append(client, metadata={"note": LONG})
    assert has(metadata={"request_id": "r1", "note": LONG}, tags=[LONG])
    assert not has(metadata={"note": "short"})
    append(client, metadata={"note": "short"}, tags=[])
    assert has(metadata={"request_id": "r1", "note": "short"})
    assert not has(metadata={"note": LONG})
    assert not has(tags=[LONG])

    append(client, metadata={f"name{number}": "old" for number in range(100)})
    append(client, metadata={f"name{number}": "new" for number in range(99, -1, -1)})
    assert has(metadata={"name0": "new", "name99": "new"})
    assert not has(metadata={"name0": "old"})


def test_set_attributes_replaces_only_those_of_the_application(client):
    own = {"framework": ["chat"], "user_id": ["ada"], "status": ["waiting"]}
    client.set_attributes("t", own | {"plan": "free", "tag": "new"})
    client.set_attributes("t", {"review": "done"})
    assert client.get_attributes("t") == own | {"review": ["done"]}
    client.set_attributes("t", {})
    assert client.get_attributes("t") == own
    client.set_attributes("t", {"framework": []})
    assert client.get_attributes("t") == {}
    assert ever(client, "ada") == ["t"]


def test_user_under_another_name_is_kept_by_a_writer_without_the_setting(client, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("STATEHOUSE_USER_METADATA", "customer")
        append(client, metadata={"customer": "ada", "plan": "free"})
    client.set_attributes("chat/t", {})
    assert labels(client) == ({"customer": ("ada",)}, ())


def test_user_with_a_long_id_is_found(client):
    append(client, metadata={"user_id": LONG})
    assert find_threads(client, metadata={"user_id": LONG})
    Chat("t", client).delete()
    assert ever(client, attribute_value(LONG)) == ["chat/t"]


def test_rollback_to_before_the_login_keeps_the_user(client):
    append(client)
    anonymous = client.head().commit_ts
    append(client, metadata={"user_id": "ada"})
    client.rollback("chat/t", anonymous)
    assert labels(client) == ({"user_id": ("ada",)}, ())


def test_user_is_found_through_deletion_reuse_and_forks_until_the_erasure(client):
    append(client, metadata={"user_id": "ada", "plan": "free"})
    append(client, "other", metadata={"user_id": "bo"})
    client.fork("chat/t", "chat/copy")
    append(client, "copy", metadata={"user_id": "cy"})
    Chat("t", client).delete()
    last = {"framework": ["chat"], "user_id": ["ada"], "plan": ["free"]}
    assert client.tooling.attribute_history(agent_id="chat/t", names=["user_id"]) == [
        AttributeHistory("chat/t", {"user_id": ["ada"]}, last, removed=True)
    ]
    append(client, metadata={"user_id": "bo"})
    found = client.tooling.attribute_history({"user_id": "ada", "langfuse_user_id": "ada"})
    assert [(agent.agent_id, agent.values, agent.removed) for agent in found] == [
        ("chat/copy", {"user_id": ["cy", "ada"]}, False),
        ("chat/t", {"user_id": ["bo", "ada"]}, False),
    ]
    client.erase("chat/copy", everything=True)
    assert ever(client, "ada") == ["chat/t"]
    client.erase("chat/t", everything=True)
    assert ever(client, "ada") == []
    assert ever(client, "bo") == ["chat/other"]


def test_agents_that_ever_had_an_attribute_can_be_left_out(client):
    for agent_id, user in (("now", "ada"), ("earlier", "bo"), ("empty", "")):
        client.set_attributes(agent_id, {"user_id": user})
    for agent_id in ("earlier", "never", "removed"):
        client.set_attributes(agent_id, {"plan": "free"})
    client.remove_agent("removed")
    client.fork("earlier", "heir")
    for agent_id, first in (("reused", {"plan": "free"}), ("reused by users", {"user_id": "bo"})):
        client.set_attributes(agent_id, first)
        client.remove_agent(agent_id)
        client.set_attributes(agent_id, {"user_id": "ada"})
    found = client.tooling.attribute_history(without=["customer", "user_id"])
    assert [agent.agent_id for agent in found] == ["empty", "never", "removed", "reused"]


def test_invalid_search_is_rejected(client):
    for arguments in (
        {"agent_id": ""},
        {"names": [""]},
        {"without": [""]},
        {"where": {"user_id": 7}},
    ):
        with pytest.raises(InvalidRequestError):
            client.tooling.attribute_history(**arguments)


@pytest.mark.slow
def test_a_limit_ends_the_search_of_past_attributes(client):
    for first in range(0, 3000, 50):  # More than fit in one message.
        with client.begin_transaction() as tx:
            for number in range(first, first + 50):
                tx.set_attributes(f"{number:04}", {"plan": "free", "note": "x" * 200})
    found = client.tooling.attribute_history({"plan": "free"}, limit=2)
    assert [agent.agent_id for agent in found] == ["0000", "0001"]
    assert client.tooling.attribute_history({"plan": "pro"}, limit=2) == []
