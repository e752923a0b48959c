"""The task queue completes each task exactly once, even if workers die."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest

from statehouse import (
    ConflictError,
    InvalidRequestError,
    LeaseLostError,
    NoLeaderError,
    NotFoundError,
    Queue,
    Statehouse,
)

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def client(cluster):
    with closing(Statehouse(cluster.endpoints)) as connection:
        yield connection


def test_tasks_are_claimed_in_fifo_order_and_completed_with_their_result(client, agent_id):
    queue = Queue(client, agent_id)
    for number in range(3):
        queue.put({"number": number})
    while task := queue.claim():
        with task, client.begin_transaction() as tx:
            tx.append(agent_id, "results/", task.value["number"] * 2)
            task.done(tx)
    assert [record.value for record in client.scan_prefix(agent_id, "results/")] == [0, 2, 4]
    assert client.list_keys(agent_id, prefix="tasks/") == []


def test_many_workers_do_each_task_once(client, agent_id):
    queue = Queue(client, agent_id)
    for number in range(40):
        queue.put(number)

    def work(_):
        while task := queue.claim():
            with task, client.begin_transaction() as tx:
                tx.append(agent_id, "results/", task.value)
                task.done(tx)

    with ThreadPoolExecutor(8) as workers:
        list(workers.map(work, range(8)))
    results = [record.value for record in client.scan_prefix(agent_id, "results/")]
    assert sorted(results) == list(range(40))


def test_unfinished_task_is_released_and_dead_lettered_after_the_last_attempt(client, agent_id):
    queue = Queue(client, agent_id, attempts=2)
    key = queue.put("impossible")
    for attempt in (1, 2):
        with queue.claim() as task:
            assert (task.value, task.attempt) == ("impossible", attempt)
    assert queue.claim() is None
    [letter] = queue.list_dead_letters()
    assert (letter.key, letter.value, letter.attempts) == (key, "impossible", 2)


def test_task_is_released_immediately_if_claiming_fails(client, agent_id, monkeypatch):
    queue = Queue(client, agent_id, ttl=60)
    queue.put("late")

    def fail(function):
        raise NoLeaderError("an election")

    monkeypatch.setattr(client, "transact", fail)
    with pytest.raises(NoLeaderError):
        queue.claim()
    monkeypatch.undo()
    assert client.leases.list(agent_id) == []
    assert queue.claim().value == "late"


def test_worker_that_lost_its_lease_cannot_complete_the_task(client, agent_id):
    queue = Queue(client, agent_id)
    queue.put("slow")
    task = queue.claim()
    client.leases.revoke(agent_id, task.key)
    tx = client.begin_transaction()
    tx.write(agent_id, "result", "late")
    task.done(tx)
    with pytest.raises(LeaseLostError):
        tx.commit()
    assert client.get(agent_id, "result") is None


CRASHING_WORKER_SCRIPT = """
import os, signal, sys
from statehouse import Queue, Statehouse

with Statehouse() as client:
    task = Queue(client, sys.argv[1], ttl=5).claim()
    print(task.value, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_task_of_a_dead_worker_is_redelivered(cluster, client, agent_id):
    queue = Queue(client, agent_id)
    queue.put("important")
    environment = {**os.environ, "STATEHOUSE_URL": cluster.endpoints}
    command = [sys.executable, "-c", CRASHING_WORKER_SCRIPT, agent_id]
    worker = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (worker.stdout, worker.returncode) == ("important\n", -signal.SIGKILL)
    task = queue.claim(timeout=60)
    assert (task.value, task.attempt) == ("important", 2)


@pytest.fixture
def advance(monkeypatch):
    """Freeze the queue's wall clock, and return a function that advances it by seconds."""
    now_ns = [time.time_ns()]
    clock = SimpleNamespace(time_ns=lambda: now_ns[-1], monotonic=time.monotonic)
    monkeypatch.setattr("statehouse._sync.queue.time", clock)
    return lambda seconds: now_ns.append(now_ns[-1] + int(seconds * 1e9))


def fail_next(queue):
    task = queue.claim()
    with pytest.raises(RuntimeError), task:
        raise RuntimeError("rate limit \ud800")
    return task


def test_failing_task_backs_off_then_is_dead_lettered_and_requeued(client, agent_id, advance):
    queue = Queue(client, agent_id, attempts=4, backoff=10, backoff_max=25)
    key, error = queue.put("job"), "RuntimeError: rate limit \\ud800"
    for ceiling_s in (10, 20, 25):
        assert fail_next(queue).key == key
        advance(ceiling_s / 2 - 0.1)
        assert queue.claim() is None
        advance(ceiling_s / 2 + 0.2)
    assert fail_next(queue).last_error == error
    [dead_letter] = queue.list_dead_letters()
    assert (dead_letter.key, dead_letter.value, dead_letter.attempts, dead_letter.error) == (
        key,
        "job",
        4,
        error,
    )
    assert queue.list_dead_letters(after=key) == []
    queue.requeue(key)
    with pytest.raises(NotFoundError):
        queue.requeue(key)
    with queue.claim() as task:
        assert (task.key, task.attempt) == (key, 1)


def test_delayed_task_does_not_block_others_and_keeps_its_key(client, agent_id, advance):
    queue = Queue(client, agent_id)
    later, now = queue.put("later", delay=timedelta(hours=1)), queue.put("now")
    with queue.claim() as first:
        assert first.key == now
        assert queue.claim() is None
        advance(3601)
        with queue.claim() as second:
            assert (second.key, second.value) == (later, "later")


def test_error_after_completion_does_not_bring_the_task_back(client, agent_id):
    queue = Queue(client, agent_id)
    queue.put("job")
    with suppress(RuntimeError), queue.claim() as task:
        client.transact(task.done)
        raise RuntimeError
    assert client.list_keys(agent_id) == []


def test_late_completion_fails_once_the_task_was_moved_for_a_retry(client, agent_id, monkeypatch):
    queue = Queue(client, agent_id)
    queue.put("job")
    late_tx = client.begin_transaction()
    with monkeypatch.context() as patch, suppress(RuntimeError), queue.claim() as task:
        task.done(late_tx)
        patch.setattr(task.lease, "release", lambda: None)
        raise RuntimeError
    with pytest.raises(ConflictError):
        late_tx.commit()
    task.lease.release()


def test_typed_queue_skips_a_task_that_does_not_match(client, agent_id):
    queue = Queue(client, agent_id, type=timedelta, attempts=1)
    queue.put("soon")
    queue.put(timedelta(days=1))
    with queue.claim() as task:
        assert task.value == timedelta(days=1)
    [dead_letter] = queue.list_dead_letters()
    assert dead_letter.value == "soon"
    assert "not a valid timedelta" in dead_letter.error


SECRET = "ada@example.com"


def assert_is_erased(client, queue, advance):
    advance(3600)
    assert queue.claim() is None
    assert queue.list_dead_letters() == []
    values = [op.value for event in client.replay(queue.agent_id) for op in event.operations]
    assert SECRET not in repr(values)


@pytest.mark.parametrize("state", ["ready", "delayed", "retrying", "dead"])
def test_erased_task_is_gone_with_its_error(client, agent_id, advance, state):
    queue = Queue(client, agent_id, attempts=1 if state == "dead" else 5)
    key = queue.put(SECRET, delay=60 if state == "delayed" else 0)
    if state in ("retrying", "dead"):
        with suppress(RuntimeError), queue.claim() as task:
            raise RuntimeError(f"cannot mail {task.value}")
    client.erase(agent_id, key=key)
    assert_is_erased(client, queue, advance)
    with pytest.raises(NotFoundError):
        queue.requeue(key)
    assert client.list_keys(agent_id) == []


def test_task_that_is_erased_while_claimed_is_neither_completed_nor_retried(
    client, agent_id, advance
):
    queue = Queue(client, agent_id)
    key = queue.put(SECRET)
    task, tx = queue.claim(), client.begin_transaction()
    tx.put(agent_id, "sent", task.value)
    task.done(tx)
    client.erase(agent_id, key=key)
    with pytest.raises(ConflictError), task:
        tx.commit()
    assert_is_erased(client, queue, advance)


@pytest.mark.parametrize("reads_before", [0, 1], ids=["claiming", "failing"])
def test_worker_does_not_revive_a_task_that_is_erased_after_its_read(
    client, agent_id, advance, monkeypatch, reads_before
):
    queue = Queue(client, agent_id)
    key, read_task, reads = queue.put(SECRET), queue._read_task, []

    def read_and_erase(tx, marker_key):
        reads.append(read_task(tx, marker_key))
        if len(reads) == reads_before + 1:
            client.erase(agent_id, key=key)
        return reads[-1]

    monkeypatch.setattr(queue, "_read_task", read_and_erase)
    if reads_before:
        fail_next(queue)
    assert_is_erased(client, queue, advance)


def test_erased_dead_letters_do_not_shorten_a_page(client, agent_id):
    queue = Queue(client, agent_id, attempts=1)
    keys = [queue.put(number) for number in range(4)]
    for _ in keys:
        fail_next(queue)
    client.erase(agent_id, key=keys[0])
    assert [letter.key for letter in queue.list_dead_letters(limit=2)] == keys[1:3]
    assert [letter.key for letter in queue.list_dead_letters(after=keys[2])] == keys[3:]


@pytest.mark.parametrize("prefix", ["tasks/", "delayed/0000000000000001/tasks/", "failed/tasks/"])
def test_queue_of_an_earlier_format_is_rejected(client, agent_id, prefix):
    key = client.append(agent_id, prefix, {"task": "job", "attempts": 0})
    with pytest.raises(InvalidRequestError, match="earlier format"):
        Queue(client, agent_id).claim()
    assert client.list_keys(agent_id) == [key]
