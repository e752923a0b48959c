"""`expire --erase` erases what was deleted before the cutoff, and nothing that came after it."""

from datetime import timedelta

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.forgetting import _expiry
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver

from tests.fixtures import nodes
from tests.helpers.waiting import TIMEOUT_S

cluster = nodes.cluster_of_one


@pytest.fixture
def client(cluster, request):
    with cluster.client(timeout=TIMEOUT_S, namespace=request.node.name[-60:]) as client:
        yield client


class Chats:
    def __init__(self, client):
        self.client = client

    def say(self, name, text, **metadata):
        Chat(name, self.client, metadata=metadata).append({"role": "user", "content": text})

    def delete(self, name):
        Chat(name, self.client).delete()

    def texts(self, name):
        return [message["content"] for message in Chat(name, self.client).messages()]


class Graphs:
    def __init__(self, client):
        self.saver = StatehouseSaver(client)
        builder = StateGraph(MessagesState).add_node("bot", lambda _: {})
        self.graph = builder.add_edge(START, "bot").compile(checkpointer=self.saver)

    def say(self, name, text, **metadata):
        config = {"configurable": {"thread_id": name}, "metadata": metadata}
        self.graph.invoke({"messages": [text]}, config)

    def delete(self, name):
        self.saver.delete_thread(name)

    def texts(self, name):
        state = self.graph.get_state({"configurable": {"thread_id": name}})
        return [message.text for message in state.values.get("messages", [])]


@pytest.fixture(params=[Chats, Graphs])
def threads(client, request):
    return request.param(client)


def now(client):
    """A cutoff that all commits so far precede, and no later one."""
    return client.head().committed_at + timedelta(microseconds=1)


def plan_of(client, cutoff, *where, erase=True, **options):
    return _expiry.preview(client, cutoff, ThreadFilter(where=where), print, erase=erase, **options)


def carry_out(client, plan):
    """Return the names of the expired threads, and the reasons of the spared ones."""
    outcome = _expiry.expire(client, plan, print, wait_s=0, actor="test", reason="idle")
    assert not outcome.failed
    names = sorted(thread.agent_id.removeprefix("chat/") for thread in outcome.threads)
    return names, sorted(reason for _, reason in outcome.spared)


def expire(client, cutoff, *where, **options):
    return carry_out(client, plan_of(client, cutoff, *where, **options))


def readable(client, *texts):
    def is_found(text):
        return any(page.matches for page in client.find_text([text], history=True))

    return list(filter(is_found, texts))


def test_only_what_was_deleted_before_the_cutoff_is_erased(client, threads):
    for name, text in {
        "old": "walrus",
        "recent": "otter",
        "reused": "heron",
        "twice": "ibex",
    }.items():
        threads.say(name, text)
    for name in ("old", "reused", "twice"):
        threads.delete(name)
    threads.say("twice", "lynx")
    cutoff = now(client)
    threads.say("reused", "badger")
    for name in ("recent", "twice"):
        threads.delete(name)

    assert expire(client, cutoff, erase=False) == ([], [])
    assert expire(client, cutoff) == (["old", "reused", "twice"], [])
    left = readable(client, "walrus", "otter", "heron", "badger", "ibex", "lynx")
    assert left == ["otter", "badger", "lynx"]
    assert expire(client, cutoff) == ([], [])
    threads.say("reused", "stoat")
    assert threads.texts("reused") == ["badger", "stoat"]
    client.integrity.verify()


def test_the_erasure_does_not_postpone_the_expiry_of_the_next_thread(client, threads):
    threads.say("t", "walrus")
    threads.delete("t")
    first_cutoff = now(client)
    threads.say("t", "otter")
    second_cutoff = now(client)
    assert expire(client, first_cutoff) == (["t"], [])
    assert expire(client, second_cutoff) == (["t"], [])
    assert not readable(client, "walrus", "otter")


def test_a_filter_judges_the_deleted_thread_and_not_the_next_one(client, threads):
    texts = {"free": "walrus", "pro": "otter", "was-free": "heron", "was-pro": "ibex"}
    for name, text in texts.items():
        threads.say(name, text, plan=name.removeprefix("was-"))
        threads.delete(name)
    cutoff = now(client)
    threads.say("was-free", "lynx", plan="pro")
    threads.say("was-pro", "stoat", plan="free")
    assert expire(client, cutoff, "plan=free") == (["free", "was-free"], [])
    assert readable(client, *texts.values(), "lynx", "stoat") == ["otter", "ibex", "lynx", "stoat"]


def test_a_copy_keeps_its_deleted_original_until_it_expires_too(client):
    threads = Graphs(client)
    threads.say("t", "walrus")
    threads.saver.copy_thread("t", "copy")
    threads.delete("t")
    cutoff = now(client)
    threads.say("copy", "otter")
    assert expire(client, cutoff) == ([], ["fork"])
    assert threads.texts("copy") == ["walrus", "otter"]
    assert expire(client, now(client)) == (["copy", "t"], [])
    assert not readable(client, "walrus", "otter")


def test_a_copy_that_has_taken_the_id_keeps_what_it_inherits(client):
    threads = Graphs(client)
    threads.say("source", "otter")
    threads.say("t", "walrus")
    threads.delete("t")
    cutoff = now(client)
    threads.say("source", "heron")
    threads.saver.copy_thread("source", "t")
    assert expire(client, cutoff) == ([], ["fork"])
    assert threads.texts("t") == ["otter", "heron"]


def test_a_fork_that_is_made_after_the_preview_keeps_what_it_inherits(client):
    threads = Graphs(client)
    threads.say("t", "walrus")
    before_deletion = client.head().commit_ts
    threads.delete("t")
    threads.say("t", "otter")
    threads.delete("t")
    plan = plan_of(client, now(client))
    threads.say("t", "heron")
    client.fork("t", "fork")
    assert carry_out(client, plan) == ([], ["active"])
    assert client.list_keys("t", at=before_deletion)


@pytest.mark.parametrize("include_own_keys", [False, True])
def test_own_keys_that_are_in_use_stay(client, include_own_keys):
    threads = Graphs(client)
    client.put("bank", "balance", 7)
    threads.say("bank", "walrus")
    threads.delete("bank")
    cutoff = now(client)
    client.put("bank", "rate", 2)
    assert expire(client, cutoff, include_own_keys=include_own_keys) == (["bank"], [])
    assert not readable(client, "walrus")
    assert (client.get("bank", "balance"), client.get("bank", "rate")) == (7, 2)
    assert expire(client, cutoff, include_own_keys=include_own_keys) == ([], [])


def test_a_thread_that_has_only_lost_its_attributes_is_not_deleted(client):
    threads = Chats(client)
    threads.say("t", "walrus")
    client.set_attributes("chat/t", {"framework": []})
    assert expire(client, now(client)) == ([], [])
    assert threads.texts("t") == ["walrus"]
