"""Interleaves an erasing `prune` with other calls, one transaction at a time."""

import threading
from concurrent.futures import ThreadPoolExecutor

from statehouse.integrations.langgraph import StatehouseSaver


class HookedSaver(StatehouseSaver):
    """Calls its `hooks` before each transaction, after the reads that this is computed from."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.hooks = []

    def _begin(self, *arguments, **metadata):
        for hook in self.hooks:
            hook()
        return super()._begin(*arguments, **metadata)


class SteppedPrune:
    """An erasing `prune` that waits before each transaction. It ends with its `with` block."""

    def __init__(self, client, thread):
        self.is_done = False
        self._lock = threading.Lock()
        self._may_continue, self._is_waiting = threading.Semaphore(0), threading.Semaphore(0)
        self._executor = ThreadPoolExecutor(1)
        self._result = self._executor.submit(self._run, client, thread)
        self._is_waiting.acquire()

    def advance(self, transactions=1):
        with self._lock:
            for _ in range(transactions):
                if not self.is_done:
                    self._may_continue.release()
                    self._is_waiting.acquire()

    def finish(self):
        while not self.is_done:
            self.advance()

    def _run(self, client, thread):
        try:
            with HookedSaver(client, erase_on_delete=True) as saver:
                saver.hooks.append(self._wait)
                saver.prune([thread])
        finally:
            self.is_done = True
            self._is_waiting.release()

    def _wait(self):
        self._is_waiting.release()
        self._may_continue.acquire()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.finish()
        self._executor.shutdown()
        self._result.result()
