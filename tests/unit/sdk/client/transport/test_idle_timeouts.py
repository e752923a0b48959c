"""Idle timeouts blame a node only for its own silence, and cost a blocking client one thread."""

import threading
from types import SimpleNamespace

import pytest
from statehouse._client.transport import idle_timeouts
from statehouse._client.transport.blocking import Transport
from statehouse._client.transport.idle_timeouts import IdleTimeouts, IdleTimer

from tests.helpers.waiting import eventually


@pytest.mark.parametrize("has_message", [True, False])
def test_a_client_that_was_blocked_looks_for_a_message_once(monkeypatch, has_message):
    now_s, checks = 0, []
    monkeypatch.setattr(idle_timeouts, "time", SimpleNamespace(monotonic=lambda: now_s))
    timer = IdleTimer(IdleTimeouts(5, 5), lambda _, check: checks.append(check), lambda: None)
    now_s = 9
    checks.pop()()
    assert not timer.has_expired
    if has_message:
        timer.pause()
        timer.resume()
    now_s = 20
    checks.pop()()
    assert timer.has_expired != has_message


def test_timers_share_a_thread_that_ends_with_the_client():
    earlier_threads = set(threading.enumerate())

    def thread_count():
        threads = set(threading.enumerate()) - earlier_threads
        return sum(thread.name == "statehouse-timer" for thread in threads)

    transport, calls = Transport(None), []
    transport.call_later(0, lambda: calls.append("first"))
    eventually(lambda: calls and thread_count() == 0)
    for _ in range(20):
        transport.call_later(600, lambda: calls.append("late"))
    eventually(lambda: thread_count() == 1)
    transport.call_later(0.01, lambda: calls.append("sooner"))
    eventually(lambda: calls == ["first", "sooner"])
    transport.close()
    eventually(lambda: thread_count() == 0)
