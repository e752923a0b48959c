"""Interrupts a call at each point where a signal handler can run, and then uses the client again.

Usage: interrupted_client.py URL AGENT SCENARIO. Prints the number of interruptions.

Python runs a handler when a function starts, and after a call of a C function. A profile function
is called at the same points, and unlike a timer it reaches every one of them.
"""

import faulthandler
import inspect
import sys
import threading
import time
import warnings
from contextlib import closing, suppress
from itertools import count

from statehouse import Statehouse

BLOCKED_S = 40
RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class TimeLimitError(Exception):
    """Like Celery's, an ordinary exception."""


class Scenarios:
    def __init__(self, url, agent_id):
        self.url, self.agent_id = url, agent_id
        self.numbers = count()
        self.client = Statehouse(url)
        self.client.put(agent_id, "k", 1)

    def prepare(self, scenario):
        if scenario in ("connect", "close"):
            self.client.close()
            self.client = Statehouse(self.url)
        if scenario == "close":
            self.replay()

    def replay(self):
        assert len(list(self.client.replay(self.agent_id))) == 1

    def watch(self):
        with closing(self.client.watch(self.agent_id, after=0)) as events:
            next(events)

    def status(self):
        assert self.client.cluster.status().members

    def put(self):
        self.client.put(f"{self.agent_id}-other", "k", 1)

    def lease(self):
        with self.client.lease(f"{self.agent_id}-other", str(next(self.numbers)), ttl=BLOCKED_S):
            pass

    def connect(self):
        assert self.client.get(self.agent_id, "k") == 1

    def close(self):
        self.client.close()


def interrupt_at_a_new_point(work, visited, error=TimeLimitError, is_spared=lambda *_: False):
    """Run `work` until it reaches a point that is not in `visited`. Return whether it did."""
    before = len(visited)

    def handler(frame, event, _):
        # Closing a generator counts as a call too, but runs no handler before its clean-up.
        is_start = event == "call" and not frame.f_code.co_flags & RESUMABLE
        point = frame.f_code, frame.f_lasti, frame.f_back.f_code, frame.f_back.f_lasti
        is_new = (is_start or event == "c_return") and point not in visited
        if is_new and not is_spared(frame, event):
            visited.add(point)
            raise error

    with suppress(error):
        sys.setprofile(handler)
        work()
        sys.setprofile(None)
    return len(visited) > before


def report_unraisable(report):
    # Python drops an exception that is raised in a finalizer.
    if report.exc_type is not TimeLimitError:
        sys.__unraisablehook__(report)


def main(url, agent_id, scenario):
    warnings.filterwarnings("ignore", ".* was never (awaited|committed)", RuntimeWarning)
    sys.unraisablehook = report_unraisable
    scenarios, visited = Scenarios(url, agent_id), set()
    work = getattr(scenarios, scenario)
    work()
    while True:
        faulthandler.dump_traceback_later(BLOCKED_S, exit=True)
        scenarios.prepare(scenario)
        if not interrupt_at_a_new_point(work, visited):
            break
        work()
    scenarios.close()
    while any(thread.name == "statehouse-call" for thread in threading.enumerate()):
        time.sleep(0.01)
    print(len(visited))


if __name__ == "__main__":
    main(*sys.argv[1:])
