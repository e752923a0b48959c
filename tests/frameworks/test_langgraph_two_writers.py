"""Without a claim, `update_state` beside a turn leaves the same thread as on PostgreSQL.

The result can surprise: a `DeltaChannel` replays all writes of a checkpoint, so the update may
appear in the turn's branch. That is why the explorer's model leaves this overlap out.
"""

from contextlib import suppress
from unittest.mock import patch

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.langgraph_support import THREAD
from tests.frameworks.races.threads import StoppedError, graph_of


async def ask(app, number):
    question = HumanMessage(f":q{number}", id=f"question {number}")
    return await app.ainvoke({"messages": [question]}, THREAD, durability="sync")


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
