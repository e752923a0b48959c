"""A function that would never do its work is rejected, and nothing is recorded as done."""

import asyncio
from functools import partial

import pytest
from statehouse.errors import EffectUnknownError

from statehouse import AsyncStatehouse, InvalidRequestError
from tests.fixtures import clients


async def coroutine(*_arguments):
    raise AssertionError("it must not run")


def generator(*_arguments):
    yield


async def async_generator(*_arguments):
    yield


class AsyncCallable:
    async def __call__(self, *_arguments):
        raise AssertionError("it must not run")


client = clients.of_cluster


@pytest.mark.parametrize(
    "function", [coroutine, partial(coroutine, 1), AsyncCallable(), generator, async_generator]
)
def test_function_is_rejected_before_anything_is_recorded(client, agent_id, function):
    calls = [
        lambda: client.effect(agent_id, "run", "charge", function),
        lambda: client.effect(agent_id, "run", "charge", lambda: "receipt", on_unknown=function),
        lambda: client.transact(function, idempotency_key=agent_id),
        lambda: client.search(agent_id, "tea", where=function),
        lambda: client.merge(agent_id, f"{agent_id}-target", resolve=function),
        lambda: client.erase(agent_id, key="k", on_progress=function),
    ]
    for call in calls:
        with pytest.raises(InvalidRequestError, match="did not run, and nothing was written"):
            call()
    assert not list(client.replay(agent_id))
    assert client.effect(agent_id, "run", "charge", lambda: "receipt") == "receipt"


@pytest.mark.parametrize("function", [coroutine, generator, async_generator])
def test_action_that_returns_unfinished_work_gets_no_outcome(client, agent_id, function):
    charge = partial(client.effect, agent_id, "run", "charge")
    with pytest.raises(InvalidRequestError, match="outcome stays unknown"):
        charge(lambda: function(), failures=(Exception,))
    with pytest.raises(InvalidRequestError, match="on_unknown returned a"):
        charge(lambda: "receipt", on_unknown=lambda: function())
    with pytest.raises(EffectUnknownError):
        charge(lambda: "receipt")
    assert charge(lambda: "receipt", on_unknown="retry") == "receipt"


@pytest.mark.parametrize("function", [coroutine, generator, async_generator])
def test_transaction_that_returns_unfinished_work_keeps_its_key(client, agent_id, function):
    with pytest.raises(InvalidRequestError, match="Nothing was written"):
        client.transact(lambda tx: function(tx), idempotency_key=agent_id)
    client.transact(lambda tx: tx.put(agent_id, "paid", 20), idempotency_key=agent_id)
    assert client.get(agent_id, "paid") == 20


def test_filter_that_returns_an_awaitable_does_not_select_everything(client, agent_id):
    client.put(agent_id, "drink", "tea")
    with pytest.raises(InvalidRequestError, match="where returned an awaitable"):
        client.search(agent_id, "tea", where=lambda record: coroutine(record))


def test_async_action_that_forgets_an_await_gets_no_outcome(cluster, agent_id):
    async def action():
        return coroutine()

    async def scenario():
        async with AsyncStatehouse(cluster.endpoints) as client:
            with pytest.raises(InvalidRequestError, match="outcome stays unknown"):
                await client.effect(agent_id, "run", "charge", action)

    asyncio.run(scenario())
