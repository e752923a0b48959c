"""Abandons each call of one table at every point, and then goes on with the same objects."""

import asyncio
import subprocess
import sys
import types
from itertools import count
from pathlib import Path

import anyio
import pytest

from statehouse import AsyncStatehouse
from tests.helpers import abandoned_calls
from tests.helpers.abandoned_calls import TABLE

LOOP_TURNS = (0, 3, None)
"""When to cancel an await: before its request is sent, in flight, or once its response is there."""


@types.coroutine
def observed(coroutine, on_suspend):
    """Await a coroutine, and call `on_suspend` with the future of each of its suspensions."""
    resume, value = coroutine.send, None
    while True:
        try:
            future = resume(value)
        except StopIteration as stop:
            return stop.value
        on_suspend(future)
        try:
            resume, value = coroutine.send, (yield future)
        except asyncio.CancelledError as error:
            resume, value = coroutine.throw, error


def call_after(turns, function):
    if turns:
        asyncio.get_running_loop().call_soon(call_after, turns - 1, function)
    else:
        function()


async def cancel_at(position, turns, library, call):
    """Cancel a call at its await with this index. Return whether it had that many."""
    scope, positions = anyio.CancelScope(), count()

    def on_suspend(future):
        if next(positions) != position:
            return
        cancel = scope.cancel if library == "anyio" else task.cancel
        if turns is None and future is not None:
            future.add_done_callback(lambda _: cancel())
        else:
            call_after(turns, cancel)

    async def request():
        with scope:
            await observed(call(), on_suspend)

    task = asyncio.create_task(request())
    await asyncio.wait([task])
    if library == "anyio":
        assert not task.cancelled(), "the cancellation has escaped from its scope"
    if not task.cancelled():
        task.result()
    return next(positions) > position


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
@pytest.mark.parametrize("name", TABLE)
def test_a_call_can_be_cancelled_at_every_await(cluster, agent_id, name, library):
    async def main():
        # Other tests expect no threads in the shared cluster's default namespace.
        async with AsyncStatehouse(cluster.endpoints, namespace=agent_id) as client:
            await client.put(agent_id, "key", 1)
            for position, turns in ((n, turns) for n in count() for turns in LOOP_TURNS):
                row = TABLE[name](client, f"{agent_id}-{position}-{turns}")
                await row.prepare()
                if not await cancel_at(position, turns, library, row.call):
                    await row.go_on()
                    return position
                await row.go_on()

    assert asyncio.run(main()) > 0


@pytest.mark.network
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[] if name == "claim" else pytest.mark.slow) for name in TABLE],
)
def test_a_call_can_be_interrupted_by_ctrl_c_anywhere(cluster, agent_id, name):
    command = [sys.executable, "-m", abandoned_calls.__name__, cluster.endpoints, agent_id, name]
    root = Path(__file__).parents[3]
    result = subprocess.run(command, capture_output=True, text=True, timeout=890, cwd=root)
    assert (result.returncode, result.stderr) == (0, ""), result.stderr
    assert int(result.stdout) > 5
