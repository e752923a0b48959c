"""A streaming call of the synchronous client, which a signal handler may interrupt."""

import queue
from collections.abc import Callable
from functools import partial
from typing import Any

import grpc

from statehouse._client.transport import signal_safety, status_codes


class Stream:
    """A gRPC call that starts at the first `read`, when its caller is ready to cancel it.

    The main thread must not call grpcio (see signal_safety.py), so one helper thread reads all
    messages for it. The helper does not read ahead, so a slow reader still slows the node down.
    """

    def __init__(self, start: Callable[[], Any]) -> None:
        self._start = start
        self._call: Any = None
        """gRPC's call, while it is in progress."""
        self._is_cancelled = False
        self._has_helper = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._messages: signal_safety.Outcomes[Any] = signal_safety.Outcomes()

    def read(self) -> Any:
        """Return the next message, or None at the end. Raises grpc.RpcError.

        Do not call it again after the end, or after any exception.
        """
        if self._has_helper:
            self._wakeups.put(None)
        else:
            self._has_helper = signal_safety.try_in_helper(self._read_on_demand)
        return self._messages.get() if self._has_helper else self._read()

    def cancel(self) -> None:
        """End the call, from any thread. It does not wait, since a finalizer may be the caller."""
        self._is_cancelled = True
        if self._call is not None and not signal_safety.try_in_helper(self._cancel):
            self._cancel()

    def _cancel(self) -> None:
        if (call := self._call) is not None:
            call.cancel()

    def _read_on_demand(self) -> None:
        self._messages.put_from(self._read)
        while self._call is not None:
            self._wakeups.get()
            self._messages.put_from(self._read)

    def _read(self) -> Any:
        if self._call is None:
            self._call = self._start()
            # The helper must end with the call, even if nobody reads again.
            self._call.add_callback(partial(self._wakeups.put, None))
            if self._is_cancelled:
                self._call.cancel()
        message = None
        try:
            message = next(self._call, None)
            return message
        except grpc.RpcError as error:
            # The error is the call itself. Without its traceback, it is freed in this thread.
            status = status_codes.copy_of(error.with_traceback(None))
        finally:
            if message is None:
                self._cancel()
                self._call = None
        raise status
