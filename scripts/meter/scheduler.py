"""Runs the threads of all processes one at a time, in a fixed order.

A thread connects when it first polls, and sends its name and its selector's descriptor. From then
on, it runs when it gets a byte, and responds with its deadline once it would wait again. A
thread that waits in `recv` sends its socket instead of a selector.
"""

import select
import socket
import struct
from contextlib import ExitStack
from dataclasses import dataclass
from subprocess import Popen
from typing import Final

from scripts.meter.shared import Shared

DEADLINE: Final = struct.Struct("d")
_JUMP_S_MAX: Final = 0.02
_GRPC_CALL_S_MAX: Final = 5


@dataclass
class _Thread:
    connection: socket.socket
    selector: int
    deadline_s: float = 0.0


class Scheduler:
    def __init__(self, listener: socket.socket, shared: Shared, processes: list[Popen]) -> None:
        self._listener = listener
        self._shared = shared
        self._processes = processes
        self._threads: dict[str, _Thread] = {}
        """By the names of the process and of the thread."""

    def run(self) -> None:
        """Return once a process has exited."""
        last = ""
        with ExitStack() as stack:
            while all(process.poll() is None for process in self._processes):
                if select.select([self._listener], [], [], 0)[0]:
                    self._accept(stack)
                if due := self._due():
                    last = next((name for name in due if name > last), due[0])
                    self._resume(last)
                else:
                    self._advance_clock()

    def _accept(self, stack: ExitStack) -> None:
        connection = stack.enter_context(self._listener.accept()[0])
        name, (selector,), *_ = socket.recv_fds(connection, 200, 1)
        stack.callback(socket.close, selector)
        self._threads[name.decode()] = _Thread(connection, selector)

    def _selectors(self) -> list[int]:
        return [thread.selector for thread in self._threads.values()]

    def _due(self) -> list[str]:
        ready = select.select(self._selectors(), [], [], 0)[0]
        return sorted(
            name
            for name, thread in self._threads.items()
            if thread.selector in ready or thread.deadline_s <= self._shared.now_s
        )

    def _resume(self, name: str) -> None:
        thread = self._threads[name]
        try:
            thread.connection.send(b"!")
            (thread.deadline_s,) = DEADLINE.unpack(thread.connection.recv(DEADLINE.size))
        except (OSError, struct.error):  # It has ended, or has changed its selector.
            del self._threads[name]

    def _advance_clock(self) -> None:
        """Jump to the next deadline, unless what runs in real time wakes a thread first."""
        now_s, sources = self._shared.now_s, [self._listener, *self._selectors()]
        if len({name.split()[0] for name in self._threads}) < len(self._processes):
            select.select(sources, [], [], 1)  # A process is still importing its modules.
            return
        next_s = min(now_s + _JUMP_S_MAX, *(thread.deadline_s for thread in self._threads.values()))
        if self._shared.is_booting:
            real_s = 2 * (next_s - now_s)  # For the threads that open files.
        else:
            real_s = _GRPC_CALL_S_MAX * self._shared.open_grpc_calls
        if not select.select(sources, [], [], real_s)[0]:
            self._shared.advance_to(next_s)
