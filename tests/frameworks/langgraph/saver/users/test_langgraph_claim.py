"""A saver's claim checks the thread's owner. An erasure overrides it, and the holder learns why."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest
from langgraph.checkpoint.base.id import uuid6
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.errors import (
    InvalidRequestError,
    StaleOwnerError,
    ThreadDeletedError,
    ThreadNotOwnedError,
)
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver.users.thread_owner import OwnerCheck

from statehouse import forgetting

CONFIG = {"configurable": {"thread_id": "t"}}


def bot(saver, during_turn=lambda: None):
    def answer(_state):
        during_turn()
        return {"messages": [("ai", "Noted.")]}

    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    return graph.compile(checkpointer=saver)


def erase(statehouse):
    statehouse.erase("t", everything=True, remove=True, timeout=0)


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("is_id_reused", [False, True])
def test_an_erasure_ends_a_claimed_turn(statehouse, durability, is_id_reused):
    def interfere():
        erase(statehouse)
        if is_id_reused:
            statehouse.put("t", "key", 1)

    with StatehouseSaver(statehouse) as saver:
        # The error is caught inside the block, and leaving it raises no other.
        with saver.claim("t") as owner, pytest.raises(ThreadDeletedError):
            bot(owner, interfere).invoke({"messages": ["secret"]}, CONFIG, durability=durability)
        with saver.claim("t", timeout=0) as owner:
            messages = bot(owner).invoke({"messages": ["hello"]}, CONFIG)["messages"]
    assert [message.text for message in messages] == ["hello", "Noted."]


async def test_an_erasure_ends_a_claimed_turn_under_asyncio(statehouse):
    async with StatehouseSaver(statehouse) as saver:
        async with saver.aclaim("t") as owner:
            with pytest.raises(ThreadDeletedError):
                await bot(owner, lambda: erase(statehouse)).ainvoke(
                    {"messages": ["secret"]}, CONFIG
                )
        assert await saver.aget_tuple(CONFIG) is None


@pytest.mark.parametrize("was_erased_before", [False, True])
def test_a_revoked_claim_is_not_reported_as_a_deletion(statehouse, was_erased_before):
    if was_erased_before:
        statehouse.put("t", "key", 1)
        erase(statehouse)

    def lose_claim(saver):
        with saver.claim("t") as owner:
            statehouse.leases.revoke("t")
            with pytest.raises(StaleOwnerError):
                bot(owner).invoke({"messages": ["hello"]}, CONFIG)

    with StatehouseSaver(statehouse) as saver, pytest.raises(StaleOwnerError):
        lose_claim(saver)


# -- The owner


def say(saver, user_id, thread_id="t"):
    config = {"configurable": {"thread_id": thread_id, "user_id": user_id}}
    return bot(saver).invoke({"messages": ["hello"]}, config)


def anothers_thread(saver, _client):
    say(saver, "bob")


def anothers_deleted_thread(saver, _client):
    say(saver, "bob")
    saver.delete_thread("t")


def anothers_deleted_thread_with_other_keys(saver, client):
    say(saver, "bob")
    client.put("t", "note", 1)
    saver.delete_thread("t")


def shared_thread(saver, _client):
    say(saver, "ada")
    say(saver, "bob")


def thread_without_a_user(saver, _client):
    say(saver, None)


def deleted_thread_without_a_user(saver, _client):
    say(saver, None)
    saver.delete_thread("t")


def thread_without_a_user_after_her_own(saver, client):
    her_deleted_thread(saver, client)
    say(saver, None)


def plain_agent(_saver, client):
    client.put("t", "balance", 1000)


def emptied_agent(_saver, client):
    client.put("t", "job", 1)
    client.delete("t", "job")


def removed_agent(_saver, client):
    client.put("t", "balance", 1000)
    client.remove_agent("t")


def agent_with_only_attributes(_saver, client):
    client.set_attributes("t", {"kind": "order"})


def agent_with_only_a_lock(_saver, client):
    with client.lease("t", "leader"):
        pass


def her_agent_that_is_no_thread(_saver, client):
    client.put("t", "address", "Storgata 1")
    client.set_attributes("t", {"user_id": "ada"})


def her_thread_of_another_framework(_saver, client):
    client.set_attributes("t", {"framework": "pydantic-ai", "user_id": "ada"})


@pytest.mark.parametrize(
    "prepare",
    [
        anothers_thread,
        anothers_deleted_thread,
        anothers_deleted_thread_with_other_keys,
        shared_thread,
        thread_without_a_user,
        deleted_thread_without_a_user,
        thread_without_a_user_after_her_own,
        plain_agent,
        emptied_agent,
        removed_agent,
        agent_with_only_attributes,
        agent_with_only_a_lock,
        her_agent_that_is_no_thread,
        her_thread_of_another_framework,
    ],
)
def test_a_stranger_is_refused_without_taking_the_lease(statehouse, prepare):
    with StatehouseSaver(statehouse) as saver:
        prepare(saver, statehouse)
        before = list(statehouse.replay(last=1))
        with pytest.raises(ThreadNotOwnedError), saver.claim("t", user_id="ada"):
            pass
    assert list(statehouse.replay(last=1)) == before


def unused_name(_saver, _client):
    pass


def name_that_was_only_claimed(saver, _client):
    with saver.claim("t", user_id="bob"):
        pass


def her_thread_with_other_keys(saver, client):
    say(saver, "ada")
    client.put("t", "note", 1)


def her_deleted_thread(saver, _client):
    say(saver, "ada")
    saver.delete_thread("t")


def forgotten_thread(saver, client):
    say(saver, "bob")
    forgetting.forget(client, metadata={"user_id": "bob"}, reason="asked")


def forgotten_thread_with_an_effect(saver, client):
    say(saver, "ada")
    client.effect("t", "run", "pay", lambda: 10)
    forgetting.forget(client, metadata={"user_id": "ada"}, erase=["own-keys"], reason="asked")


def thread_that_was_erased_on_delete(saver, client):
    say(saver, "bob")
    StatehouseSaver(client, erase_on_delete=True).delete_thread("t")


def interrupt_that_overtook_the_first_checkpoint(saver, _client):
    config = {
        "configurable": {"thread_id": "t", "checkpoint_ns": "", "checkpoint_id": str(uuid6())}
    }
    saver.put_writes(config, [("__interrupt__", "Refund?")], "task")


@pytest.mark.parametrize(
    "prepare",
    [
        unused_name,
        name_that_was_only_claimed,
        her_thread_with_other_keys,
        her_deleted_thread,
        forgotten_thread,
        forgotten_thread_with_an_effect,
        thread_that_was_erased_on_delete,
        interrupt_that_overtook_the_first_checkpoint,
    ],
)
def test_a_user_may_claim_an_unused_name_or_her_own_thread(statehouse, prepare):
    with StatehouseSaver(statehouse) as saver:
        prepare(saver, statehouse)
        for _ in range(2):
            with saver.claim("t", user_id="ada") as owner:
                assert say(owner, "ada")["messages"][-1].text == "Noted."


@pytest.mark.parametrize("user_id", [7, UUID(int=7), "u" * 2000], ids=["int", "uuid", "long"])
@pytest.mark.parametrize("thread_id", ["t", "store/memories", "a\0b"])
def test_ids_are_compared_as_the_saver_stores_them(statehouse, user_id, thread_id):
    with StatehouseSaver(statehouse) as saver:
        say(saver, user_id, thread_id)
        for same_user in (user_id, str(user_id)):
            with saver.claim(thread_id, user_id=same_user):
                pass
        with pytest.raises(ThreadNotOwnedError), saver.claim(thread_id, user_id=f"{user_id}0"):
            pass


@pytest.mark.parametrize("user_id", [None, "", True, "ada\0"])
def test_a_missing_login_does_not_turn_the_check_off(statehouse, user_id):
    saver = StatehouseSaver(statehouse)
    with pytest.raises(InvalidRequestError, match="user_id"), saver.claim("t", user_id=user_id):
        pass


async def enter_blocking(saver):
    def enter():
        with saver.claim("t", user_id="ada"):
            pass

    await asyncio.to_thread(enter)


async def enter_with_asyncio(saver):
    async with saver.aclaim("t", user_id="ada"):
        pass


def is_taken_by_another(client):
    say(StatehouseSaver(client), "bob")


@pytest.mark.parametrize("enter", [enter_blocking, enter_with_asyncio])
@pytest.mark.parametrize(
    ("is_hers", "interfere", "error"),
    [(False, is_taken_by_another, ThreadNotOwnedError), (True, erase, ThreadDeletedError)],
)
async def test_the_owner_is_checked_again_under_the_lease(
    statehouse, monkeypatch, enter, is_hers, interfere, error
):
    first_check = OwnerCheck.before_lease

    async def check_and_interfere(self, client):
        await first_check(self, client)
        with ThreadPoolExecutor() as pool:
            pool.submit(interfere, statehouse).result()

    monkeypatch.setattr(OwnerCheck, "before_lease", check_and_interfere)
    async with StatehouseSaver(statehouse) as saver:
        if is_hers:
            await asyncio.to_thread(say, saver, "ada")
        with pytest.raises(error):
            await enter(saver)
    assert await asyncio.to_thread(statehouse.leases.list) == []
