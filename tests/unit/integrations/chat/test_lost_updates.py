"""A step loses no update: of a parallel tool, or of another request after a client's read."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from statehouse.integrations.chat import AsyncChat, Chat

from statehouse import AsyncStatehouse, ConflictError, Statehouse
from tests.helpers.waiting import TIMEOUT_S

DONE = {"role": "assistant", "content": "Done."}


def a_conflict():
    return pytest.raises(ConflictError, match="carts")


async def first_value(records):
    return (await records)[0].value


READS = {
    "get": lambda _, step: step.get("carts", "ada"),
    "get in a task": lambda _, step: asyncio.create_task(step.get("carts", "ada")),
    "search": lambda _, step: first_value(step.search("carts", "bag")),
    "client.get": lambda client, _: client.get("carts", "ada"),
    "client.scan_prefix": lambda client, _: first_value(client.scan_prefix("carts", "")),
}
reads = pytest.mark.parametrize("read", READS.values(), ids=READS)


@pytest.fixture(autouse=True)
def cart(statehouse):
    statehouse.put("carts", "ada", ["bag"])


@reads
async def test_the_tool_that_is_overtaken_gets_an_error_and_can_read_again(statehouse, read):
    both_have_read, overtaken = asyncio.Barrier(2), []

    async def add(item):
        cart = await read(client, step)
        await both_have_read.wait()
        try:
            step.put("carts", "ada", [*cart, item])
        except ConflictError:
            overtaken.append(item)
            step.put("carts", "ada", [*await step.get("carts", "ada"), item])

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await asyncio.gather(add("tea"), add("milk"))
        step.append(DONE)
    assert (len(overtaken), sorted(statehouse.get("carts", "ada"))) == (1, ["bag", "milk", "tea"])


def test_of_two_threads_that_have_read_one_value_only_one_writes(statehouse):
    both_have_read = threading.Barrier(2)

    def add(item):
        cart = step.get("carts", "ada")
        both_have_read.wait(TIMEOUT_S)
        with suppress(ConflictError):
            step.put("carts", "ada", [*cart, item])
            return item

    with Chat("ada", statehouse).step() as step, ThreadPoolExecutor(2) as pool:
        (added,) = filter(None, pool.map(add, ["tea", "milk"]))
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["bag", added]


@reads
async def test_another_requests_update_fails_the_step(statehouse, read):
    async with AsyncStatehouse() as client:
        with a_conflict():
            async with AsyncChat("ada", client).step() as step:
                cart = await read(client, step)
                statehouse.put("carts", "ada", ["theirs"])
                step.put("carts", "ada", [*cart, "tea"])
                step.append(DONE)
    assert statehouse.get("carts", "ada") == ["theirs"]


def test_a_blocking_step_follows_its_client_only_in_its_block(statehouse):
    chat = Chat("ada", statehouse)
    with Statehouse() as other:
        with a_conflict(), chat.step() as step:
            statehouse.get("carts", "ada")
            other.put("carts", "ada", ["theirs"])
            step.delete("carts", "ada")
            step.append(DONE)
        with chat.step() as step:
            statehouse.get_many("stats", ["turns", "status", "limit"])
            other.increment("stats", "turns")
            other.put("stats", "limit", 5)
            statehouse.put("stats", "status", "running")
            step.increment("stats", "turns")
            step.put("stats", "status", "done")
            step.put("carts", "ada", [])
            step.append(DONE)
    assert [statehouse.get("stats", key) for key in ("turns", "status")] == [2, "done"]


def test_a_read_through_the_client_cannot_undo_the_steps_own_write(statehouse):
    with Chat("ada", statehouse).step() as step:
        step.put("carts", "ada", [*statehouse.get("carts", "ada"), "tea"])
        with pytest.raises(ConflictError, match="through the step"):
            step.put("carts", "ada", [*statehouse.get("carts", "ada"), "milk"])
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["bag", "tea"]


@pytest.mark.parametrize("is_put_first", [False, True])
async def test_another_tools_write_through_the_client_is_not_overwritten(statehouse, is_put_first):
    async with AsyncStatehouse() as client:
        with a_conflict():
            async with AsyncChat("ada", client).step() as step:
                cart = await client.get("carts", "ada")
                if is_put_first:
                    step.put("carts", "ada", [*cart, "tea"])
                await asyncio.create_task(client.put("carts", "ada", ["theirs"]))
                if not is_put_first:
                    step.put("carts", "ada", [*cart, "tea"])
                step.append(DONE)
    assert statehouse.get("carts", "ada") == ["theirs"]


async def test_tools_that_are_not_overtaken_share_a_key(statehouse):
    async def add(item):
        step.put("carts", "ada", [*await step.get("carts", "ada"), item])
        step.put("carts", "last", item)
        step.increment("stats", "additions")

    async def empty():
        step.put("carts", "ada", ["empty"])

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await step.get("carts", "ada")  # As for the prompt.
        await asyncio.gather(add("tea"), add("milk"))
        await asyncio.create_task(empty())
        await asyncio.create_task(add("jam"))
        cart = await step.get("carts", "ada")
        step.put("carts", "ada", cart)
        step.put("carts", "ada", cart[::-1])
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["jam", "empty"]


async def test_later_tools_may_set_a_key_that_earlier_ones_have_only_read(statehouse):
    async def replace_cart(item):
        step.put("carts", "ada", [item])

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await asyncio.gather(step.get("carts", "ada"), step.get("carts", "ada"))
        for item in ("tea", "milk"):
            await asyncio.create_task(replace_cart(item))
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["milk"]


@pytest.mark.parametrize("first", ["get", "get in a task", "no read"])
async def test_a_read_in_a_task_of_its_own_cannot_undo_another_tools_write(statehouse, first):
    has_read, has_written = asyncio.Event(), asyncio.Event()

    async def add_tea():
        await has_read.wait()
        cart = await READS[first](client, step) if first in READS else ["bag"]
        step.put("carts", "ada", [*cart, "tea"])
        await step.get("carts", "ada")  # As for its answer.
        has_written.set()

    async def add_milk():
        (cart,) = await asyncio.gather(step.get("carts", "ada"))
        has_read.set()
        await has_written.wait()
        with a_conflict():
            step.put("carts", "ada", [*cart, "milk"])
        (cart,) = await asyncio.gather(step.get("carts", "ada"))
        step.put("carts", "ada", [*cart, "milk"])

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await asyncio.gather(add_tea(), add_milk())
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["bag", "tea", "milk"]


async def test_a_third_tools_read_does_not_excuse_an_old_read_in_a_task(statehouse):
    in_turn = asyncio.Barrier(3)

    async def add_milk():
        (cart,) = await asyncio.gather(step.get("carts", "ada"))
        for _ in range(3):
            await in_turn.wait()
        with a_conflict():
            step.put("carts", "ada", [*cart, "milk"])
        await in_turn.wait()

    async def empty():
        await in_turn.wait()
        step.put("carts", "ada", [])
        for _ in range(3):
            await in_turn.wait()

    async def show():
        for _ in range(2):
            await in_turn.wait()
        assert await step.get("carts", "ada") == []
        for _ in range(2):
            await in_turn.wait()

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await asyncio.gather(add_milk(), empty(), show())
        step.append(DONE)
    assert statehouse.get("carts", "ada") == []


@pytest.mark.parametrize("third", ["get", "get in a task"])
@pytest.mark.parametrize("first", ["step", "helper"])
async def test_nor_does_a_third_read_by_a_task_that_has_ended(statehouse, first, third):
    has_read, was_shown = asyncio.Event(), asyncio.Event()

    async def helper(*names):
        return await step.get(*names)

    async def add_milk():
        (cart,) = await asyncio.gather((step.get if first == "step" else helper)("carts", "ada"))
        has_read.set()
        await was_shown.wait()
        with a_conflict():
            step.put("carts", "ada", [*cart, "milk"])
        (cart,) = await asyncio.gather(helper("carts", "ada"))
        step.put("carts", "ada", [*cart, "milk"])

    async def empty():
        await has_read.wait()
        step.put("carts", "ada", [])

    async def show(emptying):
        await emptying
        assert await READS[third](client, step) == []
        was_shown.set()

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        await asyncio.gather(add_milk(), show(asyncio.create_task(empty())))
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["milk"]


@pytest.mark.parametrize("has_own_tasks", [False, True])
async def test_one_tool_after_another_may_read_in_tasks(statehouse, has_own_tasks):
    async def helper():
        return await step.get("carts", "ada")

    async def add(item):
        (cart,) = await asyncio.gather(helper())
        step.put("carts", "ada", [*cart, item])

    async def empty():
        step.put("carts", "ada", [])

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        for tool in (add("tea"), empty(), add("milk"), add("jam")):
            await (asyncio.create_task(tool) if has_own_tasks else tool)
        step.append(DONE)
    assert statehouse.get("carts", "ada") == ["milk", "jam"]


async def test_tools_that_read_in_tasks_may_take_turns_and_their_caller_may_overwrite(statehouse):
    one_at_a_time = asyncio.Lock()

    async def add(item):
        async with one_at_a_time:
            (cart,) = await asyncio.gather(step.get("carts", "ada"))
            step.put("carts", "ada", [*cart, item])
            return len(cart)

    async with AsyncStatehouse() as client, AsyncChat("ada", client).step() as step:
        assert await asyncio.gather(add("tea"), add("milk"), add("jam")) == [1, 2, 3]
        step.put("carts", "ada", [])
        step.append(DONE)
    assert statehouse.get("carts", "ada") == []
