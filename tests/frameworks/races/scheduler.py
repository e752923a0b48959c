"""Runs calls one request at a time, in the order of a schedule, and injects its fault.

Every request of a client passes through its `Session`. `intercepting` holds it there until the
schedule lets its call proceed. So no timing is involved, and a failure repeats.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple
from unittest.mock import patch

from statehouse._client.session.session import Session
from statehouse.errors import DeadlineExceededError, NoLeaderError

from statehouse import OutcomeUnknownError, TransactionAbortedError
from tests.frameworks.races.model import Call, Outcome, Scene

UNSCHEDULED_METHODS = ("Status", "ListOwnerships", "CheckAccess")
"""Clients poll or cache these, so their number varies. They read no data of a scene."""

_actor: ContextVar["_Actor | None"] = ContextVar("actor", default=None)


class Fault(Enum):
    CRASH = "a crash before"
    """Neither this commit nor any later request of the call arrives, so it cannot clean up. The
    call gets the errors of an outage, which lets the model check what it reports.
    """
    LOST_RESPONSE = "a lost response to"
    """The commit arrives, but the client gives up before it learns that. Later requests work."""


class Slice(NamedTuple):
    """Lets the call with this index make so many requests, and preempts it before the next."""

    call: int
    requests: float = math.inf


@dataclass(frozen=True)
class Schedule:
    """After its slices, the calls that have not ended run to their end, in order."""

    calls: tuple[Callable[[Scene], Call], ...]
    slices: tuple[Slice, ...] = ()
    fault: Fault | None = None
    faulty_commit: int = 0
    """The commit of the first call that meets the fault, counted from 1."""

    def __str__(self):
        names = [call.__name__ for call in self.calls]
        text = ", ".join(names)
        for call, requests in self.slices:
            length = "to its end" if requests == math.inf else f"for {requests} requests"
            text += f"; {names[call]} runs {length}"
        if self.fault:
            text += f"; {self.fault.value} commit {self.faulty_commit} of {names[0]}"
        return text


class Execution:
    """One execution of a schedule. It awaits `after_commit` while all calls stand still."""

    def __init__(self, schedule, scene, after_commit):
        self.schedule = schedule
        self.after_commit = after_commit
        self.outcomes: list[Outcome] = []
        self.trace: list[str] = []
        """The requests so far, such as `prune:Commit`."""
        self.preemptions = 0
        self.loop = asyncio.get_running_loop()
        self._actors = [_Actor(self, index, scene) for index in range(len(schedule.calls))]
        self._slices = [*schedule.slices, *(Slice(actor.index) for actor in self._actors)]
        self._requests_in_slice = 0
        self._switched = asyncio.Condition()

    async def run(self):
        await asyncio.gather(*(actor.run() for actor in self._actors))

    async def wait_for_slice(self, index):
        async with self._switched:
            await self._switched.wait_for(lambda: self._slices[0].call == index)

    async def count_request(self, index):
        """Wait until the call may make another request."""
        await self.wait_for_slice(index)
        while self._requests_in_slice >= self._slices[0].requests:
            self.preemptions += 1
            await self._switch(self._slices[1:])
            await self.wait_for_slice(index)
        self._requests_in_slice += 1

    async def end_call(self, index):
        await self._switch([each for each in self._slices if each.call != index])

    async def _switch(self, slices):
        self._slices, self._requests_in_slice = slices, 0
        async with self._switched:
            self._switched.notify_all()


class _Actor:
    """The process that makes one call."""

    def __init__(self, execution, index, scene):
        self.execution = execution
        self.index = index
        self._name = execution.schedule.calls[index].__name__
        self._call = execution.schedule.calls[index](scene)
        self._fault = execution.schedule.fault if index == 0 else None
        self._commits = 0
        self._has_crashed = False
        self._request_lock = asyncio.Lock()
        """A call may have several tasks, as LangGraph has when it commits in the background."""

    async def run(self):
        execution = self.execution
        await execution.wait_for_slice(self.index)
        ended = [outcome for outcome in execution.outcomes if outcome.has_ended]
        self._outcome = Outcome(self._call, predecessors=ended)
        execution.outcomes.append(self._outcome)
        _actor.set(self)
        try:
            self._outcome.result = await self._call.run()
        except Exception as error:
            self._outcome.error = error
        self._outcome.has_ended = True
        await execution.end_call(self.index)

    async def request(self, method, send):
        """Await `send` when the schedule allows it, and return its result."""
        async with self._request_lock:
            if method in UNSCHEDULED_METHODS and not self._has_crashed:
                return await send()
            await self.execution.count_request(self.index)
            fault = self._fault_of(method)
            self._outcome.has_met_fault |= fault is not None
            self._has_crashed |= fault is Fault.CRASH
            if self._has_crashed:
                raise _outage_error(method)
            self.execution.trace.append(f"{self._name}:{method}{'(lost)' if fault else ''}")
            with unscheduled():
                try:
                    response = await send()
                except Exception:
                    if fault is None:
                        raise
                if method == "Commit":
                    await self.execution.after_commit()
            if fault is Fault.LOST_RESPONSE:
                cause = DeadlineExceededError("the response was lost")
                raise OutcomeUnknownError("the transaction may or may not be committed", cause)
            return response

    def _fault_of(self, method):
        if method != "Commit":
            return None
        self._commits += 1
        return self._fault if self._commits == self.execution.schedule.faulty_commit else None


def _outage_error(method):
    error = NoLeaderError("no node responds")
    if method == "Commit":
        return TransactionAbortedError(f"nothing was committed: {error}", error)
    return error


@contextmanager
def unscheduled():
    """Let the requests in this block pass at once."""
    token = _actor.set(None)
    try:
        yield
    finally:
        _actor.reset(token)


@contextmanager
def intercepting():
    """Subject the requests of all clients to the schedule of the call that makes them."""
    unary, resume = Session.unary, Session.resume

    async def scheduled(session, method, send):
        actor = _actor.get()
        if actor is None:
            return await send()
        if not session.is_blocking:
            return await actor.request(method, send)
        # A blocking call runs in a thread, and its coroutines never suspend.
        request = actor.request(method, lambda: asyncio.to_thread(_run_blocking, send))
        return asyncio.run_coroutine_threadsafe(request, actor.execution.loop).result()

    def scheduled_unary(session, method, *arguments, **options):
        return scheduled(session, method, lambda: unary(session, method, *arguments, **options))

    async def scheduled_resume(session, method, *arguments, **options):
        async def read_all():
            return [list(items) async for items in resume(session, method, *arguments, **options)]

        for items in await scheduled(session, method, read_all):
            yield items

    with patch.multiple(Session, unary=scheduled_unary, resume=scheduled_resume):
        yield


def _run_blocking(send):
    try:
        send().send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking request has suspended")
