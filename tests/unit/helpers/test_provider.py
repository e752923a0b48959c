import threading

from tests.frameworks.support.provider import Provider
from tests.helpers.waiting import eventually


def test_the_thread_of_a_closed_provider_ends():
    before = set(threading.enumerate())
    with Provider():
        started = set(threading.enumerate()) - before
    assert started
    eventually(lambda: not any(thread.is_alive() for thread in started))
