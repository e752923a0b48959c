"""Wraps tool functions, and gives the time and the random numbers of a run."""

from __future__ import annotations

import dataclasses
import inspect
import logging
import sys
from datetime import datetime
from functools import partial, wraps
from random import Random
from secrets import randbits
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from statehouse import InvalidRequestError, StatehouseError
from statehouse.recorder import format1
from statehouse.recorder.calls import (
    CLOCK,
    OPAQUE,
    RANDOM,
    TOOL,
    TYPES,
    Call,
    Question,
)
from statehouse.recorder.encoding import Encoder
from statehouse.recorder.recording import wall_clock
from statehouse.recorder.redaction import described, without_credentials, without_keys
from statehouse.recorder.sessions import current

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine
    from concurrent.futures import Future

    from statehouse.recorder.digests import Digests
    from statehouse.recorder.recording import Asked, Recorder

Function = TypeVar("Function", bound="Callable[..., Any]")

LOG: Final = logging.getLogger("statehouse.recorder")
SEED_BITS: Final = 52
"""An integer that every reader of JSON takes exactly."""


CONTEXTS: Final = {
    *("Context", "RunContext", "RunContextWrapper", "Runtime", "ToolContext", "ToolRuntime")
}
FRAMEWORKS: Final = {"agents", "google", "langchain", "langgraph", "pydantic_ai"}


class RecordedError(StatehouseError):
    """A tool raised an error then whose type this program has not loaded: see `type_name`."""

    def __init__(self, message: str = "", type_name: str = "") -> None:
        super().__init__(message)
        self.type_name = type_name


@overload
def tool(
    function: Function, *, load: Callable[[Any], Any] | None = None, ignore: Collection[str] = ()
) -> Function: ...
@overload
def tool(
    *, load: Callable[[Any], Any] | None = None, ignore: Collection[str] = ()
) -> Callable[[Function], Function]: ...
def tool(
    function: Any = None, *, load: Callable[[Any], Any] | None = None, ignore: Collection[str] = ()
) -> Any:
    """Wraps a function, sync or async, so that its calls are part of runs; else it is as ever.

    A recorded result is served only for arguments that are known to be equal.

    Args:
        function: The tool.
        load: Rebuilds a result from its JSON, such as ``Weather.model_validate`` or ``Decimal``.
        ignore: Parameters that are neither recorded nor compared, such as a connection or "self".

    Raises:
        InvalidRequestError: It is a generator, or `ignore` names a parameter that it lacks.
    """
    if function is None:
        return partial(tool, load=load, ignore=ignore)
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidRequestError(
            f"{function.__name__} is a generator: wrap what collects its items"
        )
    wrapped = _Tool(function, load, ignore)
    if ignore and (unknown := set(ignore) - inspect.signature(wrapped.inner).parameters.keys()):
        raise InvalidRequestError(
            f"ignore={ignore!r}: {wrapped.name} has no parameter {min(unknown)!r}"
        )
    return wrapped.awaiting() if inspect.iscoroutinefunction(function) else wrapped.blocking()


def now(name: str = "") -> datetime:
    """The time, in UTC; in a replay that of the run.

    name: tells clocks apart that several threads or tasks read at once.
    """
    recorder = current()
    if recorder is None:
        return wall_clock()
    return datetime.fromisoformat(recorder.value(CLOCK, name, lambda: wall_clock().isoformat()))


def random_numbers(name: str = "") -> Random:
    """A new source of random numbers; in a replay it gives those of the run.

    name: as for `now`. Not for secrets: its seed is recorded.
    """
    recorder = current()
    if recorder is None:
        return Random()
    return Random(recorder.value(RANDOM, name, partial(randbits, SEED_BITS)))


@dataclasses.dataclass(frozen=True)
class _Tool:
    function: Callable[..., Any]
    load: Callable[[Any], Any] | None
    ignore: Collection[str] = ()

    def awaiting(self) -> Callable[..., Any]:
        call = self.blocking()

        @wraps(self.function)
        async def run(*args: Any, **named: Any) -> Any:
            return await call(*args, **named)

        return run

    def blocking(self) -> Callable[..., Any]:
        @wraps(self.function)
        def run(*args: Any, **named: Any) -> Any:
            recorder = current()
            if recorder is None:
                return self.function(*args, **named)
            asked = self.ask(recorder, args, named)
            if isinstance(asked, Call):
                is_awaited = "awaited" in asked.about or inspect.iscoroutinefunction(self.function)
                return self.served(recorder, asked) if is_awaited else self.recorded(asked)
            try:
                with asked.inside():
                    result = self.function(*args, **named)
            except BaseException as error:
                recorder.wait(_failed(asked, error))
                raise
            if inspect.iscoroutine(result):
                return self.awaited(asked, result)
            recorder.wait(asked.end(self.response(asked, result)))
            return result

        return run

    async def awaited(self, asked: Asked, result: Coroutine[Any, Any, Any]) -> Any:
        """What the coroutine returns, when it is on record."""
        recorder = asked.recorder
        asked.note(awaited=True)
        try:
            with asked.inside():
                value = await result
        except Exception as error:
            await recorder.wait_async(_failed(asked, error))
            raise
        except BaseException as error:
            _failed(asked, error)
            raise
        await recorder.wait_async(asked.end(self.response(asked, value)))
        return value

    async def served(self, recorder: Recorder, call: Call) -> Any:
        """As `recorded`, for what is awaited."""
        await recorder.await_cancellation(call)
        return self.recorded(call)

    @property
    def inner(self) -> Any:
        """The function itself, if `functools.partial` has filled in some of its arguments."""
        function = self.function
        while isinstance(function, partial):
            function = function.func
        return function

    @property
    def name(self) -> str:
        return str(getattr(self.inner, "__name__", type(self.inner).__name__))

    def ask(self, recorder: Recorder, args: Any, named: Any) -> Call | Asked:
        question, placeholders = self.question(args, named, recorder.digests)

        def as_format_1() -> Question:
            return format1.tool_question(self.name, _bound(self.function, args, named))

        return recorder.ask(question, as_format_1, placeholders=placeholders)

    def question(self, args: Any, named: Any, digests: Digests) -> tuple[Question, set[str]]:
        """Returns the call, and the placeholders of secrets among its arguments."""
        function = self.function
        while isinstance(function, partial):
            args, named = (*function.args, *args), function.keywords | named
            function = function.func
        encoder = Encoder(digests)
        arguments = {
            name: encoder.encode_argument(value, f"arguments.{name}")
            for name, value in _bound(function, args, named).items()
            if name not in self.ignore
        }
        request = {"arguments": without_credentials(arguments, digests.placeholder)}
        annotations = {TYPES: encoder.types, OPAQUE: encoder.opaque}
        request |= {name: paths for name, paths in annotations.items() if paths}
        return Question(TOOL, self.name, request), encoder.placeholders

    def response(self, asked: Asked, result: Any) -> dict[str, Any]:
        encoder = Encoder(asked.recorder.digests)
        stored = encoder.encode(result, "result")
        if self.load is None and not _is_equal(stored, result):
            LOG.warning(
                "%s gave %.100r: a replay gives %.100r; see load=", self.name, result, stored
            )
        if encoder.has_secret or (encoder.opaque and self.load is None):
            asked.note(incomplete=True)
        return {"result": stored}

    def recorded(self, call: Call) -> Any:
        """What the function returned or raised then."""
        response = call.response or {}
        if "error" in response:
            raise _error(response["error"])
        return self.load(response["result"]) if self.load else response["result"]


def _bound(function: Callable[..., Any], args: Any, named: Any) -> dict[str, Any]:
    """The arguments by name; a framework's context is replaced by its type."""
    given = inspect.signature(function).bind(*args, **named).arguments
    return {
        name: f"<{type(value).__qualname__}>" if _is_context(value) else value
        for name, value in given.items()
    }


def _is_context(value: Any) -> bool:
    """Whether a framework gives it to a tool beside what the model asked: another one each time."""
    if isinstance(value, dict):  # LangChain's RunnableConfig
        names = value.get("configurable")
        return isinstance(names, dict) and any(str(name).startswith("__pregel") for name in names)
    kind = type(value)
    return kind.__name__ in CONTEXTS and kind.__module__.partition(".")[0] in FRAMEWORKS


def _is_equal(stored: Any, result: Any) -> bool:
    try:
        return bool(stored == result)
    except Exception:  # tables and arrays compare each of their items
        return False


def _failed(asked: Asked, error: BaseException) -> Future[None] | None:
    kind = type(error)
    encode = partial(Encoder(asked.recorder.digests).encode, path="")
    args = [without_keys(arg) if isinstance(arg, str) else encode(arg) for arg in error.args]
    about = {"type": f"{kind.__module__}.{kind.__qualname__}", "text": without_keys(str(error))}
    return asked.end({"error": about | {"args": args}}, described(error))


def _error(about: dict[str, Any]) -> Exception:
    """The error that was raised then. Only types that the program has loaded are made."""
    module, _, name = about["type"].rpartition(".")
    kind = getattr(sys.modules.get(module), name, None)
    if isinstance(kind, type) and issubclass(kind, Exception):
        # Without its __init__, which may want other arguments than it handed on.
        error: Exception = kind.__new__(kind, *about["args"])
        error.args = tuple(about["args"])
        return error
    return RecordedError(f"{about['type']}: {about['text']}", about["type"])
