"""Starts and ends recordings and replays, and tracks which run the current code belongs to."""

import asyncio
import os
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar, Token
from functools import cache, partial, wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from pathlib import Path
from secrets import token_hex
from threading import Thread
from types import MethodType
from typing import Any, Literal, ParamSpec, TypeVar

from statehouse import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    Statehouse,
    Transaction,
    conversations,
)
from statehouse.integrations._base.bridge import without_root_spans
from statehouse.integrations._base.clients import ClientOrUrl
from statehouse.recorder.calls import CLOCK, DONE, FORMAT, MODEL, RANDOM, TOOL, Call
from statehouse.recorder.connection import connect
from statehouse.recorder.digests import new_salt
from statehouse.recorder.prices import Prices, check, totals_with
from statehouse.recorder.recording import (
    Recorder,
    current_tool_call,
    libraries,
    wall_clock,
)
from statehouse.recorder.redaction import Redact
from statehouse.recorder.runs import Run, key_of_run, new_run_id, row_names
from statehouse.recorder.tape import Tape, without_retries
from statehouse.recorder.writer import RunWriter

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")

_current_recorder: ContextVar[Recorder | None] = ContextVar("statehouse recorder", default=None)
_active_recorders: list[Recorder] = []
if hasattr(os, "register_at_fork"):
    # A forked child does not inherit the writer threads.
    os.register_at_fork(after_in_child=_active_recorders.clear)


def current() -> Recorder | None:
    """Return the recorder of the enclosing block, or of the one that started this task or thread.

    An active replay also captures all other calls, so that none reaches a model by accident.
    """
    recorder = _current_recorder.get()
    # Code that outlives a recording runs normally, but a replay never makes real calls.
    if recorder is not None and (recorder.is_replay or recorder in _active_recorders):
        return recorder
    replays = [other for other in _active_recorders if other.is_replay]
    if len(replays) > 1:
        raise InvalidRequestError(
            "several replays are active, and this code belongs to none of them: start it with "
            "contextvars.copy_context().run"
        )
    return replays[0] if replays else None


def _bind_to_run(function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
    """Bind a function to the current run and tool call."""
    recorder, call = _current_recorder.get(), current_tool_call.get()

    def run(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        recorder_token, call_token = _current_recorder.set(recorder), current_tool_call.set(call)
        try:
            return function(*args, **kwargs)
        finally:
            current_tool_call.reset(call_token)
            _current_recorder.reset(recorder_token)

    return run


@cache
def _patch_threads() -> None:
    """Make threads inherit the run that starts them, as asyncio tasks do.

    This patches `Thread.start` and `ThreadPoolExecutor.submit`, once and for the whole process.
    """
    start: Any = Thread.start
    submit: Any = ThreadPoolExecutor.submit

    @wraps(start)
    def start_in_run(thread: Thread) -> None:
        if _current_recorder.get() is not None:
            run = _bind_to_run(thread.run)
            # Keep it a bound method: Sentry calls the underlying function with the thread.
            method = MethodType(lambda _: run(), thread)
            thread.run = method  # type: ignore[method-assign]  # replaced on purpose
        start(thread)

    @wraps(submit)
    def submit_in_run(pool: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _current_recorder.get() is None:
            return submit(pool, function, *args, **kwargs)
        function = _bind_to_run(function)
        # A worker thread that the pool starts now is shared, so it must not inherit the run.
        token = _current_recorder.set(None)
        try:
            return submit(pool, function, *args, **kwargs)
        finally:
            _current_recorder.reset(token)

    Thread.start = start_in_run  # type: ignore[method-assign, assignment]  # likewise
    ThreadPoolExecutor.submit = submit_in_run  # type: ignore[method-assign]  # likewise


class Session:
    """A context manager, sync or async, that records or replays its block. Also a decorator.

    With `joins`, a nested block becomes part of the outer one, so that an application that records
    itself can be replayed and forked.
    """

    def __init__(self, start: Callable[[], Recorder], *, joins: bool = False) -> None:
        self._start = start
        self._joins = joins
        self._entered_blocks: list[tuple[Recorder, Token[Recorder | None]] | None] = []

    def __enter__(self) -> Recorder:
        return self._join_outer_block() or self._enter(self._start())

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        __tracebackhide__ = True  # Hide this frame in pytest's report of a divergence.
        if recorder := self._leave():
            recorder.finish(error)

    async def __aenter__(self) -> Recorder:
        return self._join_outer_block() or self._enter(await asyncio.to_thread(self._start))

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        __tracebackhide__ = True
        if recorder := self._leave():
            await asyncio.to_thread(recorder.finish, error)

    def __call__(self, function: Callable[Arguments, Result]) -> Callable[Arguments, Result]:
        """Run each call of a function in its own block. Raises InvalidRequestError."""
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise InvalidRequestError(
                f"{function.__name__} is a generator, which runs after the block has ended: use"
                " `with` where its items are collected"
            )
        if iscoroutinefunction(function):

            @wraps(function)
            async def run_async(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Any:
                __tracebackhide__ = True
                async with Session(self._start, joins=self._joins):
                    return await function(*args, **kwargs)

            return run_async  # type: ignore[return-value]  # Result is a coroutine here

        @wraps(function)
        def run(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
            __tracebackhide__ = True
            with Session(self._start, joins=self._joins):
                return function(*args, **kwargs)

        return run

    def _join_outer_block(self) -> Recorder | None:
        outer = _current_recorder.get() if self._joins else None
        if outer not in _active_recorders:
            return None
        self._entered_blocks.append(None)
        return outer

    def _enter(self, recorder: Recorder) -> Recorder:
        _patch_threads()
        _active_recorders.append(recorder)
        self._entered_blocks.append((recorder, _current_recorder.set(recorder)))
        return recorder

    def _leave(self) -> Recorder | None:
        entered = self._entered_blocks.pop()
        if entered is None:
            return None
        recorder, token = entered
        if recorder not in _active_recorders:  # Inherited from the parent process.
            return None
        # Some test frameworks tear down a fixture in a different context than they set it up in.
        with suppress(ValueError):
            _current_recorder.reset(token)
        _active_recorders.remove(recorder)
        return recorder


def record(
    agent_id: str,
    run_id: str | None = None,
    *,
    client: ClientOrUrl = None,
    prices: Prices | None = None,
    redact: Redact | None = None,
) -> Session:
    """Record a block's calls to wrapped clients and tools as a run of an agent.

    Inside another `record`, `replay` or `fork` block, the calls become part of that block and the
    arguments are ignored. The first block in a process patches `Thread.start` and
    `ThreadPoolExecutor.submit`, so that threads inherit the run.

    Args:
        agent_id: The agent that stores the run.
        run_id: Defaults to a new id that starts with the time. If this run failed or was
            interrupted, it is resumed: calls that succeeded are served from the recording.
        client: A client of either kind, which is never closed, or a URL. Defaults to
            `Statehouse()`. If the agent is claimed, pass the claim's `client`.
        prices: Per model, the price of a million tokens, such as
            `{"gpt-5": {"input": 1.25, "output": 10, "cache_read": 0.125}}`. Defaults to list prices
            in US dollars, if the `prices` extra is installed.
        redact: Receives every string that would be stored, and returns the string to store.

    Returns:
        A context manager for `with` or `async with`, which is also a decorator.

    Raises:
        InvalidRequestError: The prices are invalid or, on entry, the run is already complete.
    """
    options = {"prices": check(prices), "redact": redact}
    start = partial(_start_recording, agent_id, run_id, options)
    return Session(lambda: _start_with_client(client, start), joins=True)


def replay(
    run: Run | Path | str,
    *,
    serve: bool | Collection[str] = True,
    ignore: Sequence[str] = (),
    redact: Redact | None = None,
) -> Session:
    """Run a block against a recording, without calling models or tools.

    By default no tool's code is executed, so a bug in a tool goes unnoticed: see `serve`.

    Args:
        run: A `Run`, or a file that `Run.save` wrote.
        serve: The kinds of call to serve from the recording. `["model"]` executes the tools, and
            `["tool"]` calls the models. With False, all calls are real and are only compared.
            Times and random numbers always come from the recording.
        ignore: Request fields that may differ, such as "metadata" or "messages[].id".
        redact: The function that the recording used, if any.

    Returns:
        A context manager for `with` or `async with`, which is also a decorator.

    Raises:
        DivergenceError: On exit, if the block made different calls than the run, or fewer.
        InvalidRequestError: `serve` is invalid.
    """
    kinds = {MODEL, TOOL} if serve is True else set(serve or ())
    if not kinds <= {MODEL, TOOL}:
        raise InvalidRequestError(f'serve={serve!r}: it takes a bool, ["model"] or ["tool"]')

    def start() -> Recorder:
        recorded_run = run if isinstance(run, Run) else Run.read(run)
        tape = Tape(
            recorded_run.executed_calls(),
            ignore=ignore,
            in_order="left_out" not in recorded_run.info,
        )
        options: dict[str, Any] = {"info": recorded_run.info, "redact": redact}
        served_kinds = kinds | {CLOCK, RANDOM}
        return Recorder(
            recorded_run.agent_id, recorded_run.run_id, tape, served=served_kinds, **options
        )

    return Session(start)


def fork(
    run: Run,
    call: int,
    agent_id: str,
    *,
    model: str | None = None,
    state: Literal["start", "call"] | None = None,
    client: ClientOrUrl = None,
    prices: Prices | None = None,
    redact: Redact | None = None,
) -> Session:
    """Fork a run at one of its calls, and record from there.

    Earlier calls are served from the recording, and later ones are real.

    Args:
        run: The run, loaded from the cluster.
        call: The number of the first real call.
        agent_id: The new agent. The block must use it in place of the run's agent.
        model: Replaces the model of the first real model call, from there on.
        state: Where the new agent's state comes from. With "start", it is as when the run began,
            for a block that runs the whole application again. With "call", it is as before the
            call, for a block that continues from there. Defaults to "start" if the agent holds a
            framework's conversation, and otherwise to "call".
        client: A client of either kind, which is never closed, or a URL, as for `record`.
        prices: A price list as for `record`.
        redact: A function as for `record`.

    Returns:
        A context manager for `with` or `async with`, which is also a decorator.

    Raises:
        InvalidRequestError: `state` is invalid or, on entry, the run has no such call.
        NotFoundError: On entry, if the run is not in this cluster.
    """
    if state not in (None, "start", "call"):
        raise InvalidRequestError(f'state={state!r}: it takes "start" or "call"')
    options = {"prices": check(prices), "redact": redact}
    start = partial(_start_fork, run, call, agent_id, model, state, options)
    return Session(lambda: _start_with_client(client, start))


def _start_with_client(client: ClientOrUrl, start: Callable[[Statehouse], Recorder]) -> Recorder:
    """Start a recorder. A client that is created here is closed when the run ends."""
    # A run that is resumed from a stale read would repeat calls.
    if isinstance(client, Statehouse):
        return start(without_root_spans(client.with_options(stale=False)))
    own_client = connect(client)
    try:
        recorder = start(without_root_spans(own_client.with_options(stale=False)))
    except BaseException:
        own_client.close()
        raise
    recorder.own_client = own_client
    return recorder


def _begin_run(
    client: Statehouse,
    names: tuple[str, str],
    tape: Tape,
    info: dict[str, Any],
    reason: str,
    *,
    since: int = 0,
    last_number: int = 0,
    **options: Any,
) -> Recorder:
    """Commit the start of a run, and return its recorder."""
    info = {name: value for name, value in info.items() if name not in ("ended_at", "error")}
    info |= {"state": "running", "libraries": libraries(), "recorder": token_hex(4)}
    info |= {"format": FORMAT, "salt": info.get("salt") or new_salt()}
    if options["prices"] is None and info.get("cost") is not None and not info.get("list_prices"):
        options["prices"] = {}  # The earlier calls may be priced in another currency.
    info["list_prices"] = options["prices"] is None
    writer = RunWriter(client, *names, key_of_run(names[1]), since=since)
    # The run's key looks like any user key, so "/recorder" lets `merge` recognize a run.
    writer.start({"": info, "/recorder": info["recorder"]}, reason)
    return Recorder(*names, tape, writer, info=info, last_number=last_number, **options)


def _start_recording(
    agent_id: str, run_id: str | None, options: dict[str, Any], client: Statehouse
) -> Recorder:
    run_id = run_id or new_run_id(wall_clock())
    names = agent_id, run_id
    if Run.find(agent_id, run_id, client) is None:
        # A conflict means that another process has just started it.
        with suppress(ConflictError):
            tape = Tape((), live=True)
            return _begin_run(client, names, tape, _new_run_info(), "run started", **options)
    _take_over(client, names)
    stored_run = Run.load(agent_id, run_id, client)
    if stored_run.info["state"] == DONE:
        raise InvalidRequestError(
            f"run {run_id!r} of agent {agent_id!r} is complete: replay it, or record another one"
        )
    reusable_calls = [call for call in stored_run.calls if call.has_response and call.is_reusable]
    last_number = max((call.number for call in stored_run.calls), default=0)
    options = options | {"since": stored_run.commit_ts, "last_number": last_number}
    options["earlier"] = without_retries(stored_run.calls)
    info = {name: value for name, value in stored_run.info.items() if name != "left_out"}
    tape = Tape(reusable_calls, live=True, resuming=True)
    return _begin_run(client, names, tape, info, "run resumed", **options)


def _take_over(client: Statehouse, names: tuple[str, str]) -> None:
    """Fence off a process that may still be recording, so that the run can be read in full."""
    agent_id, run_id = names
    run_key = key_of_run(run_id)

    def fence(tx: Transaction) -> None:
        info: Any = tx.get(agent_id, run_key)
        if info and info["state"] != DONE:
            tx.write(agent_id, run_key, info | {"recorder": token_hex(4)})
        else:
            tx.abort()

    client.transact(fence, actor="recorder", reason="run taken over", run_id=run_id)


def _start_fork(
    run: Run,
    number: int,
    agent_id: str,
    model: str | None,
    state: str | None,
    options: dict[str, Any],
    client: Statehouse,
) -> Recorder:
    earlier_calls = [call for call in run.calls if call.number < number]
    later_calls = run.calls[len(earlier_calls) :]
    if not later_calls or later_calls[0].number != number:
        raise InvalidRequestError(f"run {run.run_id!r} has no call {number}; print it to see them")
    state, commit_ts = _fork_point(client, run, later_calls[0], state)
    info = _new_run_info() | {name: run.info.get(name) for name in ("salt", "list_prices")}
    origin = {"agent_id": run.agent_id, "run_id": run.run_id, "call": number}
    info["forked_from"] = origin | ({"state": state} if state == "start" else {})
    skipped_numbers = [
        skipped_number for skipped_number in run.info.get("left_out", ()) if skipped_number < number
    ]
    reused_calls = [
        call for call in earlier_calls if call.has_response and call.number not in skipped_numbers
    ]
    if skipped_numbers and state == "start":
        # The latest attempt continued from a checkpoint, but the block starts from the beginning.
        reused_calls = [
            call
            for call in earlier_calls
            if call in reused_calls or (call.has_response and call.is_reusable)
        ]
        options = options | {"earlier": without_retries(earlier_calls)}
    elif skipped_numbers:
        info["left_out"] = skipped_numbers
    if model is not None:
        info["models"] = {_model_at(run, number): model}
    reason = f"run {run.run_id} from call {number} on"
    client.fork(run.agent_id, agent_id, commit_ts, reason=reason)
    for call in earlier_calls:
        info = totals_with(info, call.info) if call.response is not None else info
    inherited_run = Run.load(agent_id, run.run_id, client)
    options = options | {"since": inherited_run.commit_ts, "last_number": number - 1}
    tape = Tape(reused_calls, live=True, in_order="left_out" not in run.info)
    recorder = _begin_run(client, (agent_id, run.run_id), tape, info, reason, **options)
    # Even with state="call", times and random numbers may have been committed after that call.
    recorder.copy([call for call in earlier_calls if call not in inherited_run.calls])
    return recorder


def _fork_point(client: Statehouse, run: Run, call: Call, state: str | None) -> tuple[str, int]:
    """Return the `state` that applies, and the commit to fork at."""
    if state is None:
        # A framework would add the input to the conversation a second time.
        has_conversation = conversations.list_paths(client, run.agent_id, run.commit_ts or None)
        state = "start" if has_conversation else "call"
    if state == "start":
        return state, _first_commit(client, run, "", "began_at", run.info["began_at"])
    origin = run.info.get("forked_from", {})
    if origin.get("state") == "start" and call.number < origin["call"]:
        raise InvalidRequestError(
            f"call {call.number} was copied from agent {origin['agent_id']!r}, which has the state"
            " before it: fork the run of that agent"
        )
    call_row = row_names(call.number)[0]
    return state, _first_commit(client, run, call_row, "asked_at", call.info["asked_at"]) - 1


def _first_commit(client: Statehouse, run: Run, row: str, field: str, started_at: str) -> int:
    """Find the commit that first wrote a row. An earlier run may have used the same key."""
    trimmed_ts = 0
    for version in client.history(run.agent_id, key_of_run(run.run_id) + row, verified=True):
        if version.exists and version.value[field] == started_at:
            return trimmed_ts or version.commit_ts
        trimmed_ts = version.commit_ts if version.trimmed else 0
    raise NotFoundError(f"agent {run.agent_id!r} has no run {run.run_id!r} in this cluster")


def _model_at(run: Run, number: int) -> str:
    """Return the model of the first model call at or after this number."""
    for call in run.calls:
        if call.number >= number and call.kind == MODEL:
            name: str = call.info["name"]
            return name
    raise InvalidRequestError(f"run {run.run_id!r} has no model call at or after call {number}")


def _new_run_info() -> dict[str, Any]:
    started_at = wall_clock().isoformat(timespec="microseconds")
    return {"began_at": started_at, "calls": {}, "cost": None, "unpriced_calls": 0}
