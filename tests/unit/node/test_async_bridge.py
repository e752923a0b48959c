import asyncio
import threading

import pytest
from statehouse_cluster.interfaces import NotLeaderError, Outcome
from statehouse_server.core import limits
from statehouse_server.node.async_bridge import (
    EARLY_READS_MAX,
    QUEUE_DELAY_S_MAX,
    SHORT_QUEUE_MAX,
    Barriers,
    CommitsInFlight,
    Notifier,
    NotifyingMachine,
)
from statehouse_server.node.monitoring.counters import Counts, Histogram

from tests.helpers.waiting import TIMEOUT_S


def test_a_waiter_whose_condition_holds_does_not_wait():
    async def scenario():
        await Notifier(asyncio.get_running_loop()).wait_until(lambda: True)

    asyncio.run(scenario())


def test_notification_from_another_thread_wakes_every_waiter():
    async def scenario():
        notifier = Notifier(asyncio.get_running_loop())
        reached = 0
        waiters = [
            asyncio.create_task(notifier.wait_until(lambda goal=goal: reached >= goal))
            for goal in (1, 1, 2)
        ]
        await asyncio.sleep(0)
        reached = 1
        threading.Thread(target=notifier.notify).start()
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.wait(waiters[:2])
        assert not waiters[2].done()
        reached = 2
        notifier.notify()
        async with asyncio.timeout(TIMEOUT_S):
            await waiters[2]

    asyncio.run(scenario())


def test_condition_that_raises_ends_the_wait():
    async def scenario():
        def fail():
            raise LookupError

        with pytest.raises(LookupError):
            await Notifier(asyncio.get_running_loop()).wait_until(fail)

    asyncio.run(scenario())


def test_notify_after_the_loop_has_closed_is_harmless():
    async def scenario():
        notifier = Notifier(asyncio.get_running_loop())
        task = asyncio.create_task(notifier.wait_until(lambda: False))
        await asyncio.sleep(0)
        return notifier, task

    loop = asyncio.new_event_loop()
    notifier, task = loop.run_until_complete(scenario())
    notifier.notify()
    task.cancel()
    loop.run_until_complete(asyncio.wait([task]))
    loop.close()
    notifier._waiters = 1
    notifier.notify()


class Machine:
    position = digest = configuration = now_us = None
    build_payload = sync = prepare_checkpoint = checkpoint = check_file = lost_files = save = None

    def __init__(self):
        self.calls = []

    def apply(self, entries, position, configuration):
        self.calls.append("apply")
        return ["result"]

    def install(self, directory):
        self.calls.append("install")


class CountingNotifier:
    def __init__(self):
        self.sent = 0

    def notify(self):
        self.sent += 1


def test_machine_notifies_after_apply_and_install():
    machine, notifier = Machine(), CountingNotifier()
    notifying = NotifyingMachine(machine, notifier, Histogram())
    assert notifying.apply(["entry"], None, None) == ["result"]
    assert notifier.sent == 1
    notifying.apply([], None, None)
    assert notifier.sent == 1
    notifying.install(None)
    assert notifier.sent == 2
    assert machine.calls == ["apply", "apply", "install"]


def run(scenario):
    async def bounded():
        async with asyncio.timeout(TIMEOUT_S):
            await scenario()

    asyncio.run(bounded())


def test_reads_of_one_loop_iteration_share_a_barrier():
    async def scenario():
        requests = []
        barriers = Barriers(asyncio.get_running_loop(), requests.append, Histogram())
        first = [asyncio.create_task(barriers.wait()) for _ in range(5)]
        while not requests:
            await asyncio.sleep(0)
        late = asyncio.create_task(barriers.wait())
        requests[0].complete(Outcome(requests[0], result=7))
        await asyncio.gather(*first)
        assert not late.done()
        while len(requests) < 2:
            await asyncio.sleep(0)
        requests[1].complete(Outcome(requests[1], result=8))
        await late

    run(scenario)


@pytest.mark.parametrize(("is_applied", "expected"), [(True, EARLY_READS_MAX), (False, 0)])
def test_few_reads_run_early_and_only_on_a_recent_state(is_applied, expected):
    early_reads = []

    def request(batch):
        batch.complete(Outcome(batch, result=7))
        return is_applied

    async def read_early():
        early_reads.append(None)

    async def scenario():
        barriers = Barriers(asyncio.get_running_loop(), request, Histogram())
        await asyncio.gather(*(barriers.wait(read_early) for _ in range(3 * EARLY_READS_MAX)))

    run(scenario)
    assert len(early_reads) == expected


def test_failed_barrier_fails_every_reader():
    async def scenario():
        requests = []
        barriers = Barriers(asyncio.get_running_loop(), requests.append, Histogram())
        reads = [asyncio.create_task(barriers.wait()) for _ in range(2)]
        while not requests:
            await asyncio.sleep(0)
        requests[0].complete(Outcome(requests[0], error=NotLeaderError()))
        for read in reads:
            with pytest.raises(NotLeaderError):
                await read

    run(scenario)


def test_cancelled_reader_does_not_affect_the_others():
    async def scenario():
        requests = []
        barriers = Barriers(asyncio.get_running_loop(), requests.append, Histogram())
        cancelled = asyncio.create_task(barriers.wait())
        waiter = asyncio.create_task(barriers.wait())
        while not requests:
            await asyncio.sleep(0)
        cancelled.cancel()
        await asyncio.sleep(0)
        requests[0].complete(Outcome(requests[0], result=1))
        await waiter

    run(scenario)


def ignore(_outcome):
    """Receives the outcome of a commit."""


def test_commits_are_bounded_by_number_and_by_bytes_but_one_always_fits(monkeypatch):
    monkeypatch.setattr(limits, "QUEUE_TRANSACTIONS_MAX", 3)
    monkeypatch.setattr(limits, "QUEUE_BYTES_MAX", 100)
    commits = CommitsInFlight(Counts())
    large = commits.add(ignore, 1000, 0.0)
    assert commits.add(ignore, 1, 0.0) is None
    commits.end([(large, None)])
    waiters = [commits.add(ignore, 10, 0.0) for _ in range(3)]
    assert None not in waiters
    assert commits.add(ignore, 10, 0.0) is None
    commits.end([(waiters[0], None)])
    assert commits.add(ignore, 81, 0.0) is None
    assert commits.add(ignore, 80, 0.0) is not None


def test_a_wait_for_earlier_commits_does_not_wait_for_later_ones():
    async def scenario():
        commits = CommitsInFlight(Counts())
        await commits.wait_for_earlier()
        first, second = commits.add(ignore, 1, 0.0), commits.add(ignore, 1, 0.0)
        waits = [asyncio.create_task(commits.wait_for_earlier())]
        await asyncio.sleep(0)
        third = commits.add(ignore, 1, 0.0)
        waits.append(asyncio.create_task(commits.wait_for_earlier()))
        await asyncio.sleep(0)
        commits.add(ignore, 1, 0.0)
        commits.end([(third, None)])
        commits.end([(second, None)])
        await asyncio.sleep(0)
        assert not any(wait.done() for wait in waits)
        commits.end([(first, None)])
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*waits)

    asyncio.run(scenario())


def test_long_queue_absorbs_a_burst_but_sheds_commits_while_it_is_delayed():
    commits, outcomes = CommitsInFlight(Counts()), []
    late_s = 2 * QUEUE_DELAY_S_MAX
    burst = [commits.add(outcomes.append, 1, 0.0) for _ in range(10 * SHORT_QUEUE_MAX)]
    assert None not in burst

    assert commits.add(outcomes.append, 1, late_s) is None
    assert commits.overload().retry_after_ms > 0
    assert commits.add(outcomes.append, 1, late_s, is_background=True) is not None

    commits.end([(waiter, TimeoutError()) for waiter in burst])
    assert commits.add(outcomes.append, 1, late_s) is not None


def test_short_queue_accepts_commits_however_slow_it_is():
    commits, outcomes = CommitsInFlight(Counts()), []
    for second in range(SHORT_QUEUE_MAX):
        assert commits.add(outcomes.append, 1, float(second)) is not None
