"""Keeps blocking calls out of an event loop's thread, and out of the way of Ctrl-C."""

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import TypeVar, TypeVarTuple

Result = TypeVar("Result")
Arguments = TypeVarTuple("Arguments")


def in_thread(
    function: Callable[[*Arguments], Result], *arguments: *Arguments
) -> asyncio.Future[Result]:
    """Run `function` in a new thread: the default executor may be full of calls to this client."""

    def run() -> Result:
        try:
            return function(*arguments)
        except StopIteration as error:  # An asyncio future rejects it, and would never complete.
            raise RuntimeError("a callback raised StopIteration") from error

    return asyncio.wrap_future(_start(contextvars.copy_context().run, run))


def wait_for_thread(function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
    """Call `function` for code that may be on an event loop but cannot await, such as `__init__`.

    The caller still waits, but another thread makes the calls: hosts such as `langgraph dev` raise
    an error for a file system call in the loop's thread, even for `os.getcwd`.
    """
    if asyncio._get_running_loop() is None:
        return function(*arguments)
    completed: SimpleQueue[Future[Result]] = SimpleQueue()
    _start(function, *arguments).add_done_callback(completed.put)
    return completed.get().result()


def interruptibly(function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Result:
    """Call native code that Ctrl-C cannot interrupt. After a KeyboardInterrupt, it is abandoned."""
    outcome: Future[Result] = Future()

    def run() -> None:
        try:
            outcome.set_result(function(*arguments))
        except BaseException as error:
            outcome.set_exception(error)

    # Not an executor's thread, for which the interpreter would wait at its exit.
    threading.Thread(target=run, name="statehouse-worker", daemon=True).start()
    return outcome.result()


def _start(function: Callable[[*Arguments], Result], *arguments: *Arguments) -> Future[Result]:
    executor = ThreadPoolExecutor(1, "statehouse-worker")
    future = executor.submit(function, *arguments)
    executor.shutdown(wait=False)
    return future
