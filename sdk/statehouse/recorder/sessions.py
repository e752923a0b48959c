"""Begins and ends what is recorded or replayed, and knows which run a call belongs to."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from secrets import token_hex
from threading import Thread
from types import MethodType
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from statehouse import ConflictError, InvalidRequestError, NotFoundError, Statehouse
from statehouse.recorder.calls import CLOCK, DONE, FORMAT, MODEL, RANDOM, TOOL
from statehouse.recorder.digests import new_salt
from statehouse.recorder.prices import check, totals_with
from statehouse.recorder.recording import (
    Recorder,
    libraries,
    wall_clock,
    within,
)
from statehouse.recorder.runs import Run, new_run_id, row_names, stem_of
from statehouse.recorder.tape import Tape, without_retries
from statehouse.recorder.writer import Journal

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from contextvars import Token
    from pathlib import Path

    from statehouse import Claim, Transaction
    from statehouse.recorder.calls import Call
    from statehouse.recorder.prices import Prices
    from statehouse.recorder.redaction import Redact

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")

_here: ContextVar[Recorder | None] = ContextVar("statehouse recorder", default=None)
_open: list[Recorder] = []
if hasattr(os, "register_at_fork"):
    # The thread that writes the record stays with the parent.
    os.register_at_fork(after_in_child=_open.clear)


def current() -> Recorder | None:
    """The recorder of the block that this code runs in, or that started its task or thread.

    While a run is replayed, it has all other calls, too: none may reach a model by accident.
    """
    recorder = _here.get()
    # What outlives its block is ordinary code again, but a replay never becomes real.
    if recorder is not None and (recorder.is_replay or recorder in _open):
        return recorder
    replays = [other for other in _open if other.is_replay]
    if len(replays) > 1:
        raise InvalidRequestError(
            "several runs are replayed, and this code belongs to none: start it by "
            "contextvars.copy_context().run"
        )
    return replays[0] if replays else None


def _carried(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """The function as part of the run, and of the tool, that this code is part of."""
    recorder, call = _here.get(), within.get()

    def run(*args: Arguments.args, **named: Arguments.kwargs) -> Result:
        here, inside = _here.set(recorder), within.set(call)
        try:
            return function(*args, **named)
        finally:
            within.reset(inside)
            _here.reset(here)

    return run


@cache
def _follow_threads() -> None:
    """Lets threads belong to the run that starts them, as tasks do by themselves."""
    start: Any = Thread.start
    submit: Any = ThreadPoolExecutor.submit

    @wraps(start)
    def start_here(thread: Thread) -> None:
        if _here.get() is not None:
            run = _carried(thread.run)
            # A method as before: Sentry calls its function with the thread.
            method = MethodType(lambda _: run(), thread)
            thread.run = method  # type: ignore[method-assign]  # replaced on purpose
        start(thread)

    @wraps(submit)
    def submit_here(pool: Any, function: Any, /, *args: Any, **named: Any) -> Any:
        if _here.get() is None:
            return submit(pool, function, *args, **named)
        function = _carried(function)
        # The thread that a pool may start now works for others, too.
        token = _here.set(None)
        try:
            return submit(pool, function, *args, **named)
        finally:
            _here.reset(token)

    Thread.start = start_here  # type: ignore[method-assign, assignment]  # likewise
    ThreadPoolExecutor.submit = submit_here  # type: ignore[method-assign]  # likewise


class Session:
    """A `with` or `async with` block that is recorded or replayed; also a decorator.

    joins: within another block it only adds to that one, so a program that records itself can be
    replayed and forked.
    """

    def __init__(self, start: Callable[[], Recorder], *, joins: bool = False) -> None:
        self._start = start
        self._joins = joins
        self._entered: list[tuple[Recorder, Token[Recorder | None]] | None] = []

    def __enter__(self) -> Recorder:
        return self._outer() or self._enter(self._start())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        __tracebackhide__ = True  # pytest shows what differs, and none of this
        if recorder := self._leave():
            recorder.finish(error)

    async def __aenter__(self) -> Recorder:
        return self._outer() or self._enter(await asyncio.to_thread(self._start))

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        __tracebackhide__ = True
        if recorder := self._leave():
            await asyncio.to_thread(recorder.finish, error)

    def __call__(self, function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        """The function, each call of which is such a block. Raises InvalidRequestError."""
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise InvalidRequestError(
                f"{function.__name__} is a generator, which runs after the block has ended: use"
                " `with` where its items are collected"
            )
        if iscoroutinefunction(function):

            @wraps(function)
            async def run_async(*args: Arguments.args, **named: Arguments.kwargs) -> Any:
                __tracebackhide__ = True
                async with Session(self._start, joins=self._joins):
                    return await function(*args, **named)

            return run_async  # type: ignore[return-value]  # Result is a coroutine here

        @wraps(function)
        def run(*args: Arguments.args, **named: Arguments.kwargs) -> Result:
            __tracebackhide__ = True
            with Session(self._start, joins=self._joins):
                return function(*args, **named)

        return run

    def _outer(self) -> Recorder | None:
        outer = _here.get() if self._joins else None
        if outer not in _open:
            return None
        self._entered.append(None)
        return outer

    def _enter(self, recorder: Recorder) -> Recorder:
        _follow_threads()
        _open.append(recorder)
        self._entered.append((recorder, _here.set(recorder)))
        return recorder

    def _leave(self) -> Recorder | None:
        entered = self._entered.pop()
        if entered is None:
            return None
        recorder, token = entered
        if recorder not in _open:  # that of the process this one was forked from
            return None
        # The fixtures of some test frameworks end in another context than they began in.
        with suppress(ValueError):
            _here.reset(token)
        _open.remove(recorder)
        return recorder


def record(
    agent_id: str,
    run_id: str | None = None,
    *,
    client: Statehouse | None = None,
    claim: Claim | None = None,
    prices: Prices | None = None,
    redact: Redact | None = None,
) -> Session:
    """Records what the block asks of wrapped clients and functions, as a run of the agent.

    Within another block of this module it adds to that one, and nothing below counts.
    run_id: left out, a new one that begins with the time. If that run failed or broke off, it goes
    on: what was answered then is not asked again. Raises InvalidRequestError if it is complete.
    client: left out, one is made as `Statehouse()` does. claim: if the agent has one owner.
    prices: for each model what a million tokens cost, such as {"gpt-5": {"input": 1.25, "output":
    10, "cache_read": 0.125}}. redact: gets every text that would be stored, and returns what may
    be.
    """
    options = {"claim": claim, "prices": check(prices), "redact": redact}
    start = partial(_start_recording, agent_id, run_id, options)
    return Session(lambda: _connected(client, start), joins=True)


def replay(
    run: Run | Path | str,
    *,
    serve: bool | Collection[str] = True,
    ignore: Sequence[str] = (),
    redact: Redact | None = None,
) -> Session:
    """Runs the block on what a run recorded: no model is asked, and no tool called.

    run: a `Run`, or a file that `Run.save` wrote. Raises DivergenceError where the block asks
    otherwise than the run did, and if it ends before the run. ignore: fields of requests that may
    differ, such as "metadata" or "messages[].id". redact: that of the recording, if it had one.
    serve: ["model"] calls the tools really, ["tool"] the models; with False all calls are real, and
    only compared. Times and random numbers are always those of the run.
    """
    kinds = {MODEL, TOOL} if serve is True else set(serve or ())
    if not kinds <= {MODEL, TOOL}:
        raise InvalidRequestError(f'serve={serve!r}: it takes a bool, ["model"] or ["tool"]')

    def start() -> Recorder:
        recorded = run if isinstance(run, Run) else Run.read(run)
        tape = Tape(recorded.made(), ignore=ignore, in_order="left_out" not in recorded.about)
        options: dict[str, Any] = {"about": recorded.about, "redact": redact}
        served = kinds | {CLOCK, RANDOM}
        return Recorder(recorded.agent_id, recorded.run_id, tape, served=served, **options)

    return Session(start)


def fork(
    run: Run,
    call: int,
    agent_id: str,
    *,
    model: str | None = None,
    client: Statehouse | None = None,
    prices: Prices | None = None,
    redact: Redact | None = None,
) -> Session:
    """Forks the agent as it was before one call of a run; from there on the calls are real.

    Earlier calls are answered from the record. agent_id: the fork, which has the run from then on;
    the block works with it in place of the run's own agent. model: is asked from there on, in place
    of the one that the run asked. Others as for `record`.
    """
    options = {"prices": check(prices), "redact": redact}
    start = partial(_start_fork, run, call, agent_id, model, options)
    return Session(lambda: _connected(client, start))


def _connected(client: Statehouse | None, start: Callable[[Statehouse], Recorder]) -> Recorder:
    """What `start` makes with the client; a client of our own is closed at the end of the run."""
    if client is not None:
        if not isinstance(client, Statehouse):
            raise InvalidRequestError("client= takes a Statehouse, in asynchronous programs, too")
        return start(client)
    own = Statehouse()
    try:
        recorder = start(own)
    except BaseException:
        own.close()
        raise
    recorder.own_client = own
    return recorder


def _recording(
    client: Statehouse,
    names: tuple[str, str],
    tape: Tape,
    about: dict[str, Any],
    reason: str,
    *,
    since: int = 0,
    last_number: int = 0,
    claim: Claim | None = None,
    **options: Any,
) -> Recorder:
    """A recorder whose run is in the cluster."""
    about = {name: value for name, value in about.items() if name not in ("ended_at", "error")}
    about |= {"state": "running", "libraries": libraries(), "recorder": token_hex(4)}
    about |= {"format": FORMAT, "salt": about.get("salt") or new_salt()}
    journal = Journal(client, *names, stem_of(names[1]), since=since, claim=claim)
    # The run's own key looks like a user's. The second one makes a merge of it recognizable.
    journal.start({"": about, "/recorder": about["recorder"]}, reason)
    return Recorder(*names, tape, journal, about=about, last_number=last_number, **options)


def _start_recording(
    agent_id: str, run_id: str | None, options: dict[str, Any], client: Statehouse
) -> Recorder:
    run_id = run_id or new_run_id(wall_clock())
    names = agent_id, run_id
    if Run.find(agent_id, run_id, client) is None:
        # Or another program begins it at this moment.
        with suppress(ConflictError):
            tape = Tape((), live=True)
            return _recording(client, names, tape, _new_run(), "run begins", **options)
    _take_over(client, names, options["claim"])
    before = Run.load(agent_id, run_id, client)
    if before.about["state"] == DONE:
        raise InvalidRequestError(
            f"run {run_id!r} of agent {agent_id!r} is complete: replay it, or record another one"
        )
    good = [call for call in before.calls if call.is_answered and call.is_good]
    last_number = max((call.number for call in before.calls), default=0)
    options = options | {"since": before.commit_ts, "last_number": last_number}
    options["earlier"] = without_retries(before.calls)
    about = {name: value for name, value in before.about.items() if name != "left_out"}
    tape = Tape(good, live=True, patient=True)
    return _recording(client, names, tape, about, "run goes on", **options)


def _take_over(client: Statehouse, names: tuple[str, str], claim: Claim | None) -> None:
    """Ends the record of a program that may still run, so that nothing follows what is read now."""
    agent_id, run_id = names
    stem = stem_of(run_id)

    def take(tx: Transaction) -> None:
        if claim is not None:
            tx.require(claim)
        about: Any = tx.get(agent_id, stem)
        if about and about["state"] != DONE:
            tx.write(agent_id, stem, about | {"recorder": token_hex(4)})
        else:
            tx.abort()

    client.transact(take, actor="recorder", reason="run is taken over", run_id=run_id)


def _start_fork(
    run: Run,
    number: int,
    agent_id: str,
    model: str | None,
    options: dict[str, Any],
    client: Statehouse,
) -> Recorder:
    earlier = [call for call in run.calls if call.number < number]
    later = run.calls[len(earlier) :]
    if not later or later[0].number != number:
        raise InvalidRequestError(f"run {run.run_id!r} has no call {number}; print it to see them")
    about = _new_run() | {"salt": run.about.get("salt")}
    about["forked_from"] = {"agent_id": run.agent_id, "run_id": run.run_id, "call": number}
    if left_out := [one for one in run.about.get("left_out", ()) if one < number]:
        about["left_out"] = left_out
    if model is not None:
        about["models"] = {_model_at(run, number): model}
    reason = f"run {run.run_id} from call {number} on"
    client.fork(run.agent_id, agent_id, _first_commit(client, run, later[0]) - 1, reason=reason)
    for call in earlier:
        about = totals_with(about, call.about) if call.response is not None else about
    inherited = Run.load(agent_id, run.run_id, client)
    options = options | {"since": inherited.commit_ts, "last_number": number - 1}
    made = [call for call in run.made() if call.number < number and call.is_answered]
    tape = Tape(made, live=True, in_order="left_out" not in run.about)
    recorder = _recording(client, (agent_id, run.run_id), tape, about, reason, **options)
    # Times and random numbers may have been recorded later than the call itself.
    recorder.copy([call for call in earlier if call not in inherited.calls])
    return recorder


def _first_commit(client: Statehouse, run: Run, call: Call) -> int:
    """The commit that first recorded a call. An earlier run of that name may have used its key."""
    key = stem_of(run.run_id) + row_names(call.number)[0]
    trimmed_ts = 0
    for version in client.history(run.agent_id, key, verified=True):
        if version.exists and version.value["asked_at"] == call.about["asked_at"]:
            return trimmed_ts or version.commit_ts
        trimmed_ts = version.commit_ts if version.trimmed else 0
    raise NotFoundError(f"agent {run.agent_id!r} has no run {run.run_id!r} in this cluster")


def _model_at(run: Run, number: int) -> str:
    """The model that was asked by that call, or by the next that asked one."""
    for call in run.calls:
        if call.number >= number and call.kind == MODEL:
            name: str = call.about["name"]
            return name
    raise InvalidRequestError(f"run {run.run_id!r} asked no model from call {number} on")


def _new_run() -> dict[str, Any]:
    began_at = wall_clock().isoformat(timespec="microseconds")
    return {"began_at": began_at, "calls": {}, "cost": None, "unpriced_calls": 0}
