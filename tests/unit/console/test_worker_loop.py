import asyncio
import threading

from statehouse.console.worker_loop import WorkerLoop

from tests.helpers.waiting import TIMEOUT_S


def test_a_call_that_blocks_delays_only_the_later_calls_of_its_own_trace():
    started, may_end = threading.Event(), threading.Event()
    ended = []

    async def block():
        started.set()
        assert may_end.wait(TIMEOUT_S)
        ended.append("cancelled")

    async def note(name):
        ended.append(name)

    async def main():
        worker = WorkerLoop()
        blocking = asyncio.create_task(worker.run(block()))
        await asyncio.to_thread(started.wait)
        blocking.cancel()
        await asyncio.wait([blocking])
        later = asyncio.create_task(worker.run(note("later")))
        await WorkerLoop().run(note("another trace"))
        may_end.set()
        await later

    asyncio.run(main())
    assert ended == ["another trace", "cancelled", "later"]


def test_overlapping_calls_share_a_thread_that_ends_with_them():
    async def main():
        worker, barrier = WorkerLoop(), asyncio.Barrier(2)

        async def meet():
            await barrier.wait()
            return threading.current_thread()

        return await asyncio.gather(worker.run(meet()), worker.run(meet()))

    (thread,) = set(asyncio.run(main()))
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
