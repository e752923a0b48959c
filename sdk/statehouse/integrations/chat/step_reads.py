"""Keeps the writes of a step from losing an update, of another request or of a parallel tool.

Against other requests, a step has the conditions of a transaction's block. But the node checks them
against the stored key, and so cannot see that two tools of one step have both built on one value.
`ParallelTools` refuses the second of those writes.

A tool may read in a task of its own, as `gather` does, and asyncio does not tell whose that is.
So a write whose own task has not read the key is refused if it may rest on such a read that is old.
A later read excuses it only if that is known to be the tool's, or follows the refusal.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Final, TypeVar, cast

from statehouse import ConflictError, StateResult
from statehouse._toolkit.transactions import Agent, OutsideReads, Seen, Span, key_address, names_in

_Read = TypeVar("_Read", bound=Callable[..., Awaitable[Any]])

_caller: Final[ContextVar[object]] = ContextVar("caller", default=None)
"""The tool that has asked for the current read, which may run in another task."""


def _current_tool() -> object:
    """Return what tells parallel tool calls apart: the current task, or else the thread."""
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


def _running_tools() -> set[object]:
    """Return every task and thread that may be a tool which has already begun."""
    try:
        return {*threading.enumerate(), *asyncio.all_tasks()}
    except RuntimeError:
        return {*threading.enumerate()}


def _has_ended(tool: object) -> bool:
    return isinstance(tool, asyncio.Task) and tool.done()


def notes_caller(read: _Read) -> _Read:
    """Make an async method know the tool that calls it, as in `gather(step.get(...))`."""
    return cast(_Read, _CallerBinding(read))


class _CallerBinding:
    """Only the lookup of an async method runs in its caller's task for certain."""

    def __init__(self, read: Callable[..., Awaitable[Any]]) -> None:
        self._read = read

    def __get__(self, step: object, kind: type | None = None) -> Callable[..., Awaitable[Any]]:
        if step is None:
            return self._read
        method, caller = self._read.__get__(step), _current_tool()

        @wraps(method)
        async def read(*arguments: Any, **options: Any) -> Any:
            token = _caller.set(caller)
            try:
                return await method(*arguments, **options)
            finally:
                _caller.reset(token)

        return read


@dataclass
class _Key:
    """Who has read and written one key."""

    current: set[object] = field(default_factory=set)
    """The tools whose last read shows every write of the others."""
    overtaken: set[object] = field(default_factory=set)
    writer: object = None
    """The tool that buffered the last write."""
    rivals: set[object] = field(default_factory=set)
    """What was running when a value was replaced that a reader may have handed on."""
    callers: set[object] = field(default_factory=set)
    """The tools that have asked for the current value, in whichever task it was read."""
    refused: set[object] = field(default_factory=set)
    """The tools that were told to read again since the last write."""

    def is_outdated_for(self, tool: object) -> bool:
        if tool in self.current or tool in self.overtaken:
            return tool in self.overtaken
        has_read_again = tool in self.callers or (tool in self.refused and bool(self.current))
        return tool in self.rivals and tool is not self.writer and not has_read_again

    def overtake_all_but(self, tool: object, owner: object) -> None:
        others, has_read = self.current - {tool}, tool in self.current
        if len(others) > 1 and not has_read:
            self.rivals |= _running_tools() - {tool}
        elif any(map(_has_ended, others)):
            # The task that runs the tools may mean to overwrite what they have left.
            self.rivals |= _running_tools() - {tool, owner}
        self.refused.clear()
        self.callers.clear()
        self.overtaken |= others
        self.current &= {tool}


class ParallelTools:
    """Knows which tools of a step have read a value that is no longer the step's."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        """Held from looking at the step's writes until that is noted here."""
        self._keys: dict[bytes, _Key] = {}
        self._owner = _current_tool()

    def note_read(self, address: bytes, *, shows_buffer: bool) -> None:
        """Record a read by the current tool. One through the client shows no buffered write."""
        tool = _current_tool()
        with self.lock:
            key = self._keys.setdefault(address, _Key())
            if shows_buffer or key.writer is None:
                key.overtaken.discard(tool)
                key.current.add(tool)
                key.callers.add(_caller.get())
            else:
                key.current.discard(tool)
                key.overtaken.add(tool)

    def check_overwrite(self, address: bytes) -> None:
        """Raise ConflictError if the current tool has read the key, but not its last write."""
        tool, key = _current_tool(), self._keys.get(address)
        if key is not None and key.is_outdated_for(tool):
            key.refused.add(tool)
            names = names_in(address)
            raise ConflictError(
                f"key {names.key!r} of {names.agent_id!r} has a write in this step, as of a"
                " parallel tool, that your read did not show; this write was not buffered: read"
                " the key again through the step"
            )

    def note_write(self, address: bytes) -> None:
        """Record that the current tool has buffered a write."""
        tool, key = _current_tool(), self._keys.setdefault(address, _Key())
        key.overtake_all_but(tool, self._owner)
        key.writer = tool

    def note_commit(self, address: bytes) -> bool:
        """Record a write through the client. Return False if another tool's would replace it."""
        tool = _current_tool()
        with self.lock:
            key = self._keys.setdefault(address, _Key())
            key.overtake_all_but(tool, self._owner)
            return key.writer in (None, tool)


class ClientReads(OutsideReads):
    """What a step's block reads and commits through the client, which its tools share."""

    def __init__(self, tools: ParallelTools) -> None:
        super().__init__()
        self._tools = tools

    def note_records(self, agent: Agent, records: Iterable[StateResult]) -> None:
        """Record the reads of single keys."""
        records = list(records)
        super().note_records(agent, records)
        self._note_values(agent, (record.key for record in records))

    def note_span(self, agent: Agent, span: Span) -> None:
        """Record a scan, or a listing of keys, which shows no value."""
        super().note_span(agent, span)
        self._note_values(agent, _scanned_keys(span))

    def _note_values(self, agent: Agent, keys: Iterable[str]) -> None:
        for key in keys:
            self._tools.note_read(key_address(*agent, key), shows_buffer=False)

    def _note_own_write(self, address: bytes, action: int, written: Seen) -> None:
        if self._tools.note_commit(address):
            super()._note_own_write(address, action, written)


def _scanned_keys(span: Span) -> Iterator[str]:
    return (key for key, version in span.versions.items() if version is not None)
