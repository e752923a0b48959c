"""Keeps an exception from a signal handler, such as KeyboardInterrupt, from leaking a lock.

Python runs signal handlers in the main thread, at the start of any Python function. One such
function is `threading.Condition.__exit__`: if a handler raises there, the lock stays held for good.
grpcio guards each channel with a condition, and `Event`, `Future` and `Thread.start` use one too.

So the main thread leaves all of those to other threads. It uses only `Lock` and `SimpleQueue`,
whose methods are written in C. See docs/design/client.md#signals.
"""

import _thread
import queue
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from statehouse._client.transport import grpc_setup

Result = TypeVar("Result")

_POLL_S: Final = 0.1
"""A signal does not end a wait on Windows, or if the system delivers it to another thread."""


def reraise_if_from_handler(error: BaseException) -> None:
    """Raise the error again if a signal handler raised it.

    A time limit built on SIGALRM usually raises TimeoutError, just as a socket does. If the client
    took that for a slow node, it would retry, and the limit would be lost.
    """
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    handler_code = {getattr(handler, "__code__", None) for handler in handlers}
    if any(frame.f_code in handler_code for frame, _ in traceback.walk_tb(error.__traceback__)):
        raise error


def start_thread(function: Callable[[], object], name: str) -> None:
    """Run a function in a new daemon thread. Raises RuntimeError if none can be started."""
    if not try_in_helper(function, name):
        threading.Thread(target=function, name=name, daemon=True).start()


def try_in_helper(function: Callable[[], object], name: str = "statehouse-call") -> bool:
    """Start a function in a daemon thread. Returns False if that is unnecessary or impossible."""
    if sys.is_finalizing() or threading.get_ident() != threading.main_thread().ident:
        return False
    if grpc_setup.has_gevent():  # Its threads are greenlets, which all run in the main thread.
        return False
    try:
        _thread.start_new_thread(_start_named_thread, (function, name))
    except RuntimeError as error:
        reraise_if_from_handler(error)
        return False  # The interpreter is exiting, or has too many threads.
    return True


def _start_named_thread(function: Callable[[], object], name: str) -> None:
    # If grpcio ran in this low-level thread, `threading.enumerate` would list it for ever.
    try:
        threading.Thread(target=function, name=name, daemon=True).start()
    except RuntimeError:
        function()


def call(function: Callable[[], Result]) -> Result:
    """Return the result of a function, which runs to its end even if the caller is interrupted."""
    outcomes: Outcomes[Result] = Outcomes()
    # The helper lets go of the function before it answers. Otherwise a client that the caller has
    # dropped would stay open until the helper runs again, which may be after a fork.
    pending = [function]

    def call_and_release() -> Result:
        return pending.pop()()

    if try_in_helper(lambda: outcomes.put_from(call_and_release)):
        return outcomes.get()
    return function()


class Outcomes(Generic[Result]):
    """Passes results and exceptions from a helper thread to its caller."""

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[Result | BaseException] = queue.SimpleQueue()

    def put_from(self, function: Callable[[], Result]) -> None:
        """Call a function, and pass on what it returns or raises."""
        try:
            self._queue.put(function())
        except BaseException as error:
            self._queue.put(error)

    def get(self) -> Result:
        """Wait for the next outcome, and return or raise it."""
        while True:
            try:
                outcome = self._queue.get(timeout=_POLL_S)
                break
            except queue.Empty:
                continue
        if not isinstance(outcome, BaseException):
            return outcome
        try:
            raise outcome
        finally:
            del outcome  # Its traceback refers to this frame, and the cycle would keep the channel.


class Flag:
    """Like `threading.Event`, for one waiter that stops waiting once the flag is set."""

    def __init__(self) -> None:
        self._setting = threading.RLock()
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        """Wake the waiter. Any thread may call this, any number of times."""
        with self._setting:
            if self._unset.locked():
                self._unset.release()

    def wait(self, timeout_s: float) -> bool:
        """Return whether the flag was set within the timeout."""
        return self._unset.acquire(timeout=max(timeout_s, 0.0))
