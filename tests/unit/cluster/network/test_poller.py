import os
import socket
import threading
import time

import pytest
from statehouse_cluster.network.poller import READ, WRITE, Poller, Wakeup, offload

from tests.helpers.waiting import eventually


@pytest.fixture
def poller():
    poller = Poller()
    yield poller
    poller.close()


@pytest.fixture
def pair():
    sockets = socket.socketpair()
    yield sockets
    for end in sockets:
        end.close()


def test_polling_is_level_triggered(poller, pair):
    masks = []
    poller.subscribe(pair[0].fileno(), lambda _, mask: masks.append(mask), READ)
    poller.poll(0)
    pair[1].send(b"x")
    poller.poll(1)
    poller.poll(1)
    assert masks == [READ, READ]
    poller.modify(pair[0].fileno(), READ | WRITE)
    poller.poll(1)
    assert masks[2:] == [READ | WRITE]
    poller.unsubscribe(pair[0].fileno())
    poller.poll(0)
    assert len(masks) == 3


def test_peer_close_is_reported_as_readable(poller, pair):
    masks = []
    poller.subscribe(pair[0].fileno(), lambda _, mask: masks.append(mask), READ)
    pair[1].close()
    poller.poll(1)
    assert masks == [READ]


def test_callback_removed_within_batch_is_not_called(poller, pair):
    calls = []

    def remove_the_other(descriptor, _):
        calls.append(descriptor)
        for end in pair:
            if end.fileno() != descriptor:
                poller.unsubscribe(end.fileno())

    for end in pair:
        poller.subscribe(end.fileno(), remove_the_other, WRITE)
    poller.poll(1)
    assert len(calls) == 1


def test_reused_descriptor_does_not_get_stale_event(poller, pair):
    calls = []

    def replace_the_other(descriptor, _):
        other = next(end for end in pair if end.fileno() != descriptor)
        number = other.fileno()
        poller.unsubscribe(number)
        other.close()
        fresh = socket.socket()
        sockets.append(fresh)
        assert fresh.fileno() == number, "the kernel allocates the lowest free descriptor"
        poller.subscribe(number, lambda *_: calls.append("fresh"), READ)
        calls.append("old")

    sockets = []
    for end in pair:
        poller.subscribe(end.fileno(), replace_the_other, WRITE)
    poller.poll(1)
    assert calls == ["old"]
    for connection in sockets:
        poller.unsubscribe(connection.fileno())
        connection.close()


def test_unsubscribe_closed_or_unknown_descriptor_does_nothing(poller):
    connection = socket.socket()
    number = connection.fileno()
    poller.subscribe(number, lambda *_: None, READ)
    connection.close()
    poller.unsubscribe(number)
    poller.unsubscribe(number)


def test_subscribing_again_replaces_the_callback(poller, pair):
    calls = []
    for name in ("first", "second"):
        poller.subscribe(pair[0].fileno(), lambda _, __, name=name: calls.append(name), WRITE)
    poller.poll(1)
    assert calls == ["second"]


def test_callback_exception_propagates(poller, pair):
    def fail(*_):
        raise RuntimeError("from the callback")

    poller.subscribe(pair[0].fileno(), fail, WRITE)
    with pytest.raises(RuntimeError, match="from the callback"):
        poller.poll(1)


def test_wakeups_are_coalesced(poller):
    calls = []
    wakeup = Wakeup(poller, lambda: calls.append(1))
    threads = [threading.Thread(target=wakeup.set) for _ in range(5)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    poller.poll(1)
    poller.poll(0)
    assert calls == [1]
    wakeup.close()


def test_set_during_callback_wakes_again(poller):
    calls = []

    def on_wake():
        calls.append(1)
        if len(calls) < 3:
            wakeup.set()

    wakeup = Wakeup(poller, on_wake)
    wakeup.set()
    for _ in range(4):
        poller.poll(0)
    assert len(calls) == 3
    wakeup.close()


def test_set_from_another_thread_interrupts_poll(poller):
    calls = []
    wakeup = Wakeup(poller, lambda: calls.append(1))
    waiter = threading.Thread(target=poller.poll, args=(30.0,))
    waiter.start()
    wakeup.set()
    waiter.join(10)
    assert not waiter.is_alive()
    assert calls == [1]
    wakeup.close()


def test_set_after_close_does_not_write_to_reused_descriptor(poller):
    wakeup = Wakeup(poller, lambda: None)
    wakeup.close()
    wakeup.close()
    reader, writer = os.pipe()  # Reuses the descriptors of the closed wakeup.
    wakeup.set()
    os.set_blocking(reader, False)
    with pytest.raises(BlockingIOError):
        os.read(reader, 8)
    os.close(reader)
    os.close(writer)


def test_offload_keeps_serving_and_propagates_exception(poller):
    wakeup, may_finish, serving_threads = Wakeup(poller, lambda: None), threading.Event(), []

    def serve():
        serving_threads.append(threading.get_ident())
        if len(serving_threads) == 3:
            may_finish.set()
        poller.poll(0.01)
        return len(serving_threads) < 5

    def work():
        assert may_finish.wait(30)
        assert serving_threads == [threading.main_thread().ident] * len(serving_threads)
        raise OSError("the disk")

    with pytest.raises(OSError, match="the disk"):
        offload(wakeup, work, serve)
    assert 3 <= len(serving_threads) <= 5
    wakeup.close()


def test_offload_waits_for_work_when_serve_raises(poller):
    wakeup, finished = Wakeup(poller, lambda: None), []

    def serve():
        raise KeyError("a callback")

    def work():
        time.sleep(0.05)  # Let the callback raise first.
        finished.append(True)

    with pytest.raises(KeyError, match="a callback"):
        offload(wakeup, work, serve)
    assert finished == [True]
    wakeup.close()


def test_no_descriptor_leak():
    before = len(os.listdir("/dev/fd"))
    poller = Poller()
    Wakeup(poller, lambda: None).close()
    poller.close()
    eventually(lambda: len(os.listdir("/dev/fd")) <= before)
