"""Warns if a `transact` function writes through the client instead of its transaction.

The function runs under a `Watch`. A context variable passes that on to the client's commits, also
in the tasks that the function starts.
"""

import asyncio
import inspect
import traceback
import warnings
from contextvars import ContextVar
from typing import Any, Final, NamedTuple, Protocol

from statehouse._client.session.ids import OpIds
from statehouse.errors import OutsideTransactionWarning

watches: Final[ContextVar[tuple["Watch", ...]]] = ContextVar("transact_watches", default=())
"""The `transact` functions that the current code runs in, or was started by."""

_WRITE: Final = (
    "a write through the client inside transact() commits on its own, even if the transaction"
    " fails, and again at each retry; write through the function's transaction instead"
)


class _Transaction(Protocol):
    """The part of `BaseTransaction` that a watch looks at."""

    def _is_unfinished(self) -> bool: ...


class _Line(NamedTuple):
    """A line of the application, and the globals of its module."""

    filename: str
    number: int
    names: dict[str, Any]

    def warn(self, message: str) -> None:
        module, category = self.names.get("__name__", "<string>"), OutsideTransactionWarning
        registry = self.names.setdefault("__warningregistry__", {})
        warnings.warn_explicit(message, category, self.filename, self.number, module, registry)


class Watch:
    """A context manager around one run of a `transact` function.

    `client` is the `OpIds` of its session, which all views of one client share.
    """

    def __init__(self, client: OpIds, tx: _Transaction) -> None:
        self._client = client
        self._tx = tx
        self._task = _current_task()
        self._is_running = True
        self._task_writes: list[tuple[asyncio.Task[Any], _Line | None]] = []

    def __enter__(self) -> None:
        outer = [watch for watch in watches.get() if watch._is_running]
        self._token = watches.set((*outer, self))

    def __exit__(self, kind: object, error: object, trace: object) -> None:
        self._is_running = False
        if kind is GeneratorExit:
            return  # The garbage collector is closing an abandoned call, in another context.
        watches.reset(self._token)
        if error is not None or not self._tx._is_unfinished():
            return
        # A task that is still running does not belong to the function, which has not awaited it.
        for task, line in self._task_writes:
            if task.done():
                _warn(line)

    def note_commit(self, client: OpIds, tx: _Transaction) -> None:
        """Warn of a commit that a client is about to send, or keep it for the function's end."""
        if tx is self._tx or not self._applies_to(client):
            return
        task = _current_task()
        if task is None or task is self._task:
            _warn(None)
        else:
            self._task_writes.append((task, _application_line()))

    def _applies_to(self, client: OpIds) -> bool:
        # A function that has aborted its transaction, like `retry_conflicts`, only wants retries.
        return self._is_running and client is self._client and self._tx._is_unfinished()


def _warn(line: _Line | None) -> None:
    """Warn at a line, or else at the application's line that led here."""
    if line := line or _application_line():
        line.warn(_WRITE)
    else:
        warnings.warn(_WRITE, OutsideTransactionWarning, stacklevel=1)


def _application_line() -> _Line | None:
    """Return the nearest line on the stack outside this package.

    There is none in a task that runs only our code, as in `gather(client.put(...))`.
    """
    for frame, number in traceback.walk_stack(inspect.currentframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("asyncio", "threading", "concurrent"):
            break
        if package != "statehouse":
            return _Line(frame.f_code.co_filename, number, frame.f_globals)
    return None


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None
