"""Without a claim, an update or an edit beside a turn leaves the same thread as on PostgreSQL.

The result can surprise: a `DeltaChannel` replays all writes of a checkpoint, so their message may
appear in the turn's branch. That is why the explorer's model leaves these overlaps out.
"""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.races.threads import StoppedError, graph_of
from tests.frameworks.support.langgraph_support import THREAD


async def ask(app, number, config=THREAD):
    question = HumanMessage(f":q{number}", id=f"question {number}")
    return await app.ainvoke({"messages": [question]}, config, durability="sync")


async def update_during_turn(kind, saver, other_saver, checkpoints):
    """Call `update_state` once the fourth turn has stored so many checkpoints.

    Returns:
        The ids of the messages that the turn returned, and of those that the thread then has.
    """
    app = graph_of(kind).copy({"checkpointer": saver})
    other_app = graph_of(kind).copy({"checkpointer": other_saver})
    for number in (1, 2, 3):
        with suppress(StoppedError):
            await ask(app, number)
    put, stored = saver.aput, []

    async def put_and_update(*arguments):
        config = await put(*arguments)
        stored.append(config)
        if len(stored) == checkpoints:
            update = {"messages": [AIMessage("update", id="update")]}
            await other_app.aupdate_state(THREAD, update, as_node="bot")
        return config

    with patch.object(saver, "aput", put_and_update):
        returned = await ask(app, 4)
    assert len(stored) >= checkpoints, "the turn has ended before the update"
    state = await other_app.aget_state(THREAD)
    return [[message.id for message in values["messages"]] for values in (returned, state.values)]


@pytest.mark.parametrize("checkpoints", [1, 2, 3])
@pytest.mark.parametrize("kind", ["list", "no_snapshot", "stopped"])
async def test_an_update_during_a_turn(statehouse, postgres_database, kind, checkpoints):
    async with AsyncPostgresSaver.from_conn_string(postgres_database) as official:
        await official.setup()
        async with AsyncPostgresSaver.from_conn_string(postgres_database) as other:
            expected = await update_during_turn(kind, official, other, checkpoints)
    saver, other_saver = StatehouseSaver(statehouse), StatehouseSaver(statehouse)
    assert await update_during_turn(kind, saver, other_saver, checkpoints) == expected


async def turn_during_edit(saver, other_saver, *, prune=False):
    """Edit the second question, and take a turn between the edit's first checkpoint and its writes.

    Returns:
        The ids of the messages that the turn returned, that the thread has after those writes, that
        the edit returned, and that the thread has at the end.
    """
    app = graph_of("delta").copy({"checkpointer": saver})
    other_app = graph_of("delta").copy({"checkpointer": other_saver})
    await ask(app, 1)
    after_first_turn = (await app.aget_state(THREAD)).config
    await ask(app, 2)
    await ask(app, 3)
    put, put_writes, states = saver.aput, saver.aput_writes, []
    turn_ended = asyncio.Event()

    async def put_and_take_turn(*arguments):
        config = await put(*arguments)
        if not turn_ended.is_set():
            if prune:
                await other_saver.aprune([THREAD["configurable"]["thread_id"]])
            states.append(await ask(other_app, 4))
            turn_ended.set()
        return config

    async def put_writes_after_turn(*arguments):
        await turn_ended.wait()
        await put_writes(*arguments)
        if len(states) == 1:
            states.append((await other_app.aget_state(THREAD)).values)

    with patch.multiple(saver, aput=put_and_take_turn, aput_writes=put_writes_after_turn):
        states.append(await ask(app, 5, after_first_turn))
    states.append((await other_app.aget_state(THREAD)).values)
    return [[message.id for message in values["messages"]] for values in states]


@pytest.mark.parametrize("prune", [False, True])
async def test_a_turn_during_an_edit(statehouse, postgres_database, prune):
    async with AsyncPostgresSaver.from_conn_string(postgres_database) as official:
        await official.setup()
        async with AsyncPostgresSaver.from_conn_string(postgres_database) as other:
            expected = await turn_during_edit(official, other)
    assert expected[1][2:] == ["question 5", "question 4", "answer to question 4"]
    saver, other_saver = StatehouseSaver(statehouse), StatehouseSaver(statehouse)
    assert await turn_during_edit(saver, other_saver, prune=prune) == expected
