"""A function in a worker thread reads through an asyncio client."""

import asyncio
import threading
from concurrent.futures import Future

import pytest
from statehouse._toolkit.views import run_in_worker
from statehouse.errors import PointOutOfRangeError

from statehouse import AsyncStatehouse
from tests.helpers.waiting import TIMEOUT_S


def in_worker(function, meanwhile=None):
    async def main():
        async with AsyncStatehouse() as client:
            task = asyncio.create_task(run_in_worker(client, function))
            if meanwhile:
                await meanwhile(task)
            return await task

    return asyncio.run(main())


def test_a_worker_reads_streams_and_gets_errors(statehouse):
    for number in range(3):
        statehouse.put("a", "k", number)

    def read(client):
        assert threading.current_thread() is not threading.main_thread()
        with pytest.raises(PointOutOfRangeError):
            client.get("a", "k", at=2**60)
        first = next(client.history("a", "k"))  # Leaves the stream unfinished.
        return first.value, [row.value for row in client.history("a", "k")], client.get("a", "k")

    assert in_worker(read) == (0, [0, 1, 2], 2)


@pytest.mark.parametrize("is_reading", [True, False])
def test_a_worker_ends_if_its_caller_is_cancelled(statehouse, is_reading):
    has_started, may_go_on, outcome = threading.Event(), threading.Event(), Future()

    def wait_for_a_write(client):
        has_started.set()
        if not is_reading:
            may_go_on.wait()
        try:
            next(iter(client.watch("nobody")))
        except BaseException as error:
            outcome.set_result(error)

    async def cancel(task):
        await asyncio.to_thread(has_started.wait)
        task.cancel()

    with pytest.raises(asyncio.CancelledError):
        in_worker(wait_for_a_write, cancel)
    may_go_on.set()  # The event loop is closed by now.
    assert isinstance(outcome.result(TIMEOUT_S), asyncio.CancelledError)
