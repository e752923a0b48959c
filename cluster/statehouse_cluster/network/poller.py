"""The event loop primitives of the Raft thread, on top of `selectors`.

A `Poller` belongs to one thread; other threads may only call `Wakeup.set` and
`BackgroundJobs.deliver`. Polling is level-triggered. If a callback removes or replaces another
subscription that has an event in the same batch, that stale event is dropped, even if the
descriptor number has been reused.
"""

import os
import selectors
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import Final, TypeVar

READ: Final = selectors.EVENT_READ
WRITE: Final = selectors.EVENT_WRITE

_T = TypeVar("_T")

EventCallback = Callable[[int, int], None]
"""Called with the descriptor and a mask of READ and WRITE. A descriptor that has failed or was
closed by the peer is reported as ready for everything that it is subscribed to."""


class Poller:
    """Dispatches readiness events to callbacks. Their exceptions propagate from `poll`."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._handlers: dict[int, Callable[[int], None]] = {}
        """Each subscription gets a new object, so that stale events can be detected by identity."""

    def subscribe(self, descriptor: int, callback: EventCallback, mask: int) -> None:
        """Watch a descriptor, replacing any earlier subscription for the same number."""
        self.unsubscribe(descriptor)
        handler = partial(callback, descriptor)
        self._selector.register(descriptor, mask, handler)
        self._handlers[descriptor] = handler

    def modify(self, descriptor: int, mask: int) -> None:
        """Change the events to watch for. Raises KeyError if the descriptor is not subscribed."""
        self._selector.modify(descriptor, mask, self._handlers[descriptor])

    def unsubscribe(self, descriptor: int) -> None:
        """Stop watching a descriptor, if it is watched. Call this before closing it."""
        if self._handlers.pop(descriptor, None) is not None:
            self._selector.unregister(descriptor)

    def poll(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for events, and dispatch one batch of them."""
        for key, mask in self._selector.select(timeout_s):
            handler = self._handlers.get(key.fd)
            if handler is not None and handler is key.data:
                handler(mask)

    def close(self) -> None:
        """Stop watching all descriptors, without closing them."""
        self._handlers.clear()
        self._selector.close()


class WaitGate:
    """Wraps a poller to run a hook before each wait. The hook can shorten the timeout."""

    def __init__(self, poller: Poller) -> None:
        self._poller = poller
        self.before_wait: Callable[[], float] = lambda: float("inf")
        """Runs before each wait, and returns the number of seconds until there is work to do."""

    def poll(self, timeout_s: float) -> None:
        """See `Poller.poll`."""
        self._poller.poll(min(timeout_s, self.before_wait()))


class Wakeup:
    """Wakes the polling thread through a self-pipe. Pending `set` calls cause a single callback."""

    def __init__(self, poller: Poller, on_wake: Callable[[], None]) -> None:
        self._poller = poller
        self._on_wake = on_wake
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        self._lock = threading.Lock()
        self._closed = False
        self._pending = False
        """Whether the pipe contains its one byte."""
        poller.subscribe(self._reader, self._on_event, READ)

    def set(self) -> None:
        """Make the next poll call `on_wake`. Thread-safe, and does nothing after `close`."""
        # The lock also keeps a late caller from writing to a descriptor that has been reused.
        with self._lock:
            if not self._closed and not self._pending:
                os.write(self._writer, b"\0")
                self._pending = True

    def close(self) -> None:
        """Close the pipe. Call this on the polling thread. Idempotent."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._poller.unsubscribe(self._reader)
            os.close(self._reader)
            os.close(self._writer)

    def _on_event(self, descriptor: int, _mask: int) -> None:
        # Reset first, so that a `set` during the callback wakes the thread again.
        with self._lock:
            os.read(descriptor, 1)
            self._pending = False
        self._on_wake()


class BackgroundJobs:
    """Runs each blocking job on its own thread, and delivers the result to the polling thread."""

    def __init__(self, poller: Poller) -> None:
        self._results: deque[Callable[[], None]] = deque()
        self._wakeup = Wakeup(poller, self._deliver)

    def run(self, name: str, job: Callable[[], _T], done: Callable[[_T], None]) -> None:
        """Run `job` on a new thread with this name. A later poll calls `done` with its result.

        Raises:
            RuntimeError: The thread could not be started.
        """

        def work() -> None:
            self.deliver(partial(done, job()))

        threading.Thread(target=work, name=name, daemon=True).start()

    def deliver(self, call: Callable[[], None]) -> None:
        """Make a later poll run `call`. Thread-safe."""
        self._results.append(call)
        self._wakeup.set()

    def close(self) -> None:
        """Stop delivering results. Those of running jobs are dropped."""
        self._wakeup.close()
        self._results.clear()

    def _deliver(self) -> None:
        while self._results:
            self._results.popleft()()


def offload(wakeup: Wakeup, work: Callable[[], None], serve: Callable[[], bool]) -> None:
    """Run `work` to completion on a new thread, and propagate its exception.

    Meanwhile the calling thread repeatedly calls `serve`, which should poll. Once that returns
    False, the calling thread just waits.
    """
    finished: Future[None] = Future()

    def run() -> None:
        try:
            work()
        except BaseException as error:
            finished.set_exception(error)
        else:
            finished.set_result(None)
        wakeup.set()

    try:
        threading.Thread(target=run, name="disk", daemon=True).start()
    except RuntimeError:  # There are too many threads.
        work()
        return
    try:
        while not finished.done() and serve():
            pass
    finally:
        # `work` uses files that the caller may close next.
        wait([finished])
    finished.result()
