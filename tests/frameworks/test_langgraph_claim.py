"""An erasure overrides a saver's claim, and the holder learns why it lost the thread."""

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.errors import StaleOwnerError, ThreadDeletedError
from statehouse.integrations.langgraph import StatehouseSaver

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
