"""Records calls as events of a run, or serves them from one; what is wrapped asks here."""

from __future__ import annotations

import asyncio
import logging
import sys
import sysconfig
import threading
import time
import traceback
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from statehouse import json_diff
from statehouse.recorder import format1, providers
from statehouse.recorder.calls import (
    ASKED,
    DONE,
    FAILED,
    FORMAT,
    MODEL,
    REDACTED,
    Call,
    Question,
)
from statehouse.recorder.digests import PLACEHOLDER, Digests, new_salt
from statehouse.recorder.prices import cost_of, totals_with
from statehouse.recorder.redaction import Redaction, described
from statehouse.recorder.requests import Conversations
from statehouse.recorder.runs import row_names, rows_of
from statehouse.recorder.tape import DivergenceError
from statehouse.recorder.tool_calls import without_tool_credentials

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
    from concurrent.futures import Future

    from statehouse import Statehouse
    from statehouse.recorder.prices import Prices
    from statehouse.recorder.redaction import Redact
    from statehouse.recorder.tape import Tape
    from statehouse.recorder.writer import Journal

LOG: Final = logging.getLogger("statehouse.recorder")

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
GATHERING_S: Final = 0.05
"""How long the question waits for its answer, to share the commit."""
CANCELLED_WITHIN_S: Final = 5.0
VALUES_WITHIN_S: Final = 60.0
"""Times and random numbers wait for the next call, to share its commit."""
ERROR_MAX: Final = 2000
"""Characters of an error in the rows that list calls and runs."""


within: ContextVar[int] = ContextVar("statehouse recorder: within", default=0)
"""The number of the tool call that this code is part of, or 0."""


class Stop(BaseException):
    """Ends a program that left its recorded run.

    Programs and providers' libraries catch every Exception to try again; this passes them.
    """


def wall_clock() -> datetime:
    """The time now."""
    return EPOCH + timedelta(microseconds=time.time_ns() // 1000)


def libraries() -> dict[str, str]:
    """The releases of the providers' libraries that are loaded."""
    modules = {"openai": "openai", "anthropic": "anthropic", "google-genai": "google.genai"}
    return {name: version(name) for name, module in modules.items() if module in sys.modules}


class Recorder:
    """One run that is being recorded or replayed."""

    def __init__(
        self,
        agent_id: str,
        run_id: str,
        tape: Tape,
        journal: Journal | None = None,
        *,
        about: dict[str, Any] | None = None,
        last_number: int = 0,
        prices: Prices | None = None,
        redact: Redact | None = None,
        served: Collection[str] | None = None,
        earlier: Sequence[Call] = (),
    ) -> None:
        self.agent_id = agent_id
        """The agent that has the run: its own state belongs there, too."""
        self.run_id = run_id
        self._tape = tape
        self._journal = journal
        self._about = about or {}
        self.digests = Digests(self._about.get("salt") or new_salt())
        self._number = last_number
        self._prices = prices or {}
        self._redaction = Redaction(redact)
        self._served = served
        self._earlier = earlier
        incomplete = [call for call in (*tape.left, *earlier) if "incomplete" in call.about]
        self._withheld = set(PLACEHOLDER.findall(str([call.response for call in incomplete])))
        self._conversations = Conversations()
        self._lines: dict[tuple[int, int], int] = {}
        self._lock = threading.Lock()
        self._divergence: DivergenceError | None = None
        self._is_finished = False
        self.own_client: Statehouse | None = None
        """Is closed at the end of the run."""

    @property
    def is_replay(self) -> bool:
        """Whether nothing is recorded."""
        return self._journal is None

    @property
    def models(self) -> Mapping[str, str]:
        """The models that are asked in place of those the program names."""
        models: dict[str, str] = self._about.get("models", {})
        return models

    def ask(
        self,
        question: Question,
        as_format_1: Callable[[], Question],
        retry: int = 0,
        *,
        placeholders: Collection[str] = (),
    ) -> Call | Asked:
        """Returns the recorded answer, or the call to be made now.

        Args:
            question: What is asked, without credentials.
            as_format_1: Builds the same question as earlier releases stored it.
            retry: How often the provider's library has asked it before.
            placeholders: Those among the arguments. If one stands for a secret in a recorded
                response, the call must not really be made.
        """
        question = self._redacted(question)
        format_1 = self._format_1(question, as_format_1()) if self._tape.has_format_1 else None
        with self._lock:
            if call := self._recorded(question, retry, format_1):
                return call
            if not self._withheld.isdisjoint(placeholders):
                self._divergence = DivergenceError(
                    f"{question} was not called: the model passed it a secret that is not recorded."
                    " Serve this tool from the record, or fork at the model's call before it",
                    asked=question,
                )
                raise Stop
            if question.kind == MODEL and self.models:
                target, body = question.request["target"], question.request.get("body")
                target, body = providers.with_models(target, body, self.models)
                request = question.request | {"target": target, "body": body}
                question = Question(MODEL, self.models.get(question.name, question.name), request)
            about = self._begin(question) | {"asked": providers.asked_text(question.request)}
            if retry:
                about["retry"] = retry
            if self._journal:
                call_row, request_row, _ = row_names(self._number)
                shortened = self._conversations.shorten(self._number, question.request)
                rows = {request_row: shortened, call_row: dict(about)}
                self._journal.write(
                    rows, f"asked {_name_in_reason(question)}", within_s=GATHERING_S
                )
            return Asked(self, self._number, question, about)

    def value(self, kind: str, name: str, make: Callable[[], Any]) -> Any:
        """What the clock or a source of random numbers gave then, or gives now."""
        question = Question(kind, name)
        with self._lock:
            if call := self._recorded(question, 0):
                return call.about["value"]
            value = make()
            about = self._begin(question) | {"state": DONE, "value": value}
            if self._journal:
                rows = {row_names(self._number)[0]: about}
                self._journal.write(rows, within_s=VALUES_WITHIN_S)
            return value

    def ended(
        self,
        number: int,
        question: Question,
        about: dict[str, Any],
        response: dict[str, Any],
    ) -> Future[None] | None:
        """Records the end of a call."""
        if self._journal is None:
            return None
        if question.kind == MODEL:
            allowed = without_tool_credentials(response, self.digests.placeholder)
            if allowed != response:
                response, about["incomplete"] = allowed, True
        response = self._redaction.of(response)
        if "error" in about:
            about["error"] = self._redaction.of(about["error"])[:ERROR_MAX]
        about["answered"] = providers.answered_text(response)
        if question.kind == MODEL and (tokens := providers.tokens_of(response)):
            about["tokens"] = tokens
            about["cost"] = cost_of(self._prices, question.name, tokens)
        with self._lock:
            self._about = totals_with(self._about, about)
            call_row, _, response_row = row_names(number)
            rows = {response_row: response, call_row: about, "": self._about}
            return self._journal.write(rows, _told(question, about))

    def wait(self, written: Future[None] | None) -> None:
        """Returns when a call is on record; see `Journal.wait`."""
        if self._journal and written:
            self._journal.wait(written)

    async def wait_async(self, written: Future[None] | None) -> None:
        """As `wait`, on an event loop."""
        if self._journal and written:
            await self._journal.wait_async(written)

    async def await_cancellation(self, call: Call) -> None:
        """Waits, if the call was cancelled then, until it is cancelled again."""
        error = (call.response or {}).get("error", {})
        if not str(error.get("type")).endswith("CancelledError"):
            return
        await asyncio.sleep(call.about["latency_ms"] / 1000 + CANCELLED_WITHIN_S)
        told = f"call {call.number}, {call.question}, was cancelled then, and is awaited now"
        self._divergence = DivergenceError(told, call, call.question)
        raise Stop

    def finish(self, error: BaseException | None) -> None:
        """Ends the run as the program ended; raises the DivergenceError that stopped it."""
        __tracebackhide__ = True
        self._is_finished = True
        if self._journal is None:
            if self._divergence is None and error is None and self._tape.left:
                self._divergence = self._tape.divergence(None)
            if self._divergence is not None:
                raise self._divergence.with_traceback(None) from None
            return
        error = self._divergence or error
        ended: dict[str, Any] = {"state": DONE, "ended_at": wall_clock().isoformat()}
        if error is not None and not (isinstance(error, SystemExit) and not error.code):
            ended["state"] = FAILED
            ended["error"] = self._redaction.of(described(error))[:ERROR_MAX]
        if left_out := self._left_out():
            ended["left_out"] = left_out
        with self._lock:
            self._journal.write({"": self._about | ended}, f"run {ended['state']}")
        self._journal.close()
        if self.own_client is not None:
            self.own_client.close()
        if self._divergence is not None:
            raise self._divergence.with_traceback(None) from None

    def copy(self, calls: Iterable[Call]) -> None:
        """Records calls that another run has made."""
        for call in calls:
            if self._journal:
                self._journal.write(rows_of(call))

    def _left_out(self) -> list[int]:
        """The numbers of earlier calls that neither this program made again nor a tool of it."""
        made, left_out = set(self._tape.served), []
        for call in self._earlier:
            if call.number in made or call.about.get("within") in made:
                made.add(call.number)
            else:
                left_out.append(call.number)
        return left_out

    def _redacted(self, question: Question) -> Question:
        """Applies `redact=`, and keeps a digest of each text that it changed."""
        request = self._redaction.of(question.request)
        if request == question.request:
            return question
        name = request["target"] if _is_named_by_path(question) else question.name
        changes = json_diff(question.fields, replace(question, request=request).fields)
        digests = {change.path: self.digests.placeholder(change.before) for change in changes}
        return Question(question.kind, name, request | {REDACTED: digests})

    def _format_1(self, question: Question, format_1: Question) -> Question | None:
        """What to compare with calls of format 1; None if they must not be served."""
        if REDACTED in question.request or not format1.is_complete(format_1):
            if self._tape.is_resuming:
                return None
            LOG.warning(
                "%s: format 1 did not record all arguments, so some are not compared", question
            )
        return replace(format_1, request=self._redaction.of(format_1.request))

    def _recorded(
        self, question: Question, retry: int, format_1: Question | None = None
    ) -> Call | None:
        # What a recording has just left is ordinary code again.
        if self._divergence is not None or (self._is_finished and self.is_replay):
            raise Stop
        try:
            call = self._tape.take(question, retry, format_1)
        except DivergenceError as divergence:
            notes = self._other_releases() if question.kind == MODEL else ""
            divergence.args = (f"{divergence}{_place()}{notes}",)
            self._divergence = divergence
            raise Stop from None
        if call is None or (self._served is not None and question.kind not in self._served):
            return None
        self._tape.skip_within(call)
        return call

    def _other_releases(self) -> str:
        """What else may explain a difference: another release may send other fields."""
        then, now = self._about.get("libraries", {}), libraries()
        changed = [name for name in then if now.get(name, then[name]) != then[name]]
        told = ", ".join(f"{name} {then[name]}, now {now[name]}" for name in changed)
        return f"\n  recorded with {told}; ignore= takes fields that only this changed" * bool(told)

    def _begin(self, question: Question) -> dict[str, Any]:
        """Gives a call its number, and tells what is known of it."""
        self._number += 1
        try:
            task = id(asyncio.current_task())
        except RuntimeError:
            task = 0
        line = self._lines.setdefault((threading.get_ident(), task), len(self._lines))
        asked_at = wall_clock().isoformat(timespec="microseconds")
        about: dict[str, Any] = {"kind": question.kind, "name": question.name, "state": ASKED}
        about |= {"asked_at": asked_at, "line": line, "format": FORMAT}
        return about | ({"within": tool} if (tool := within.get()) else {})


class Asked:
    """A call that is being made."""

    def __init__(
        self, recorder: Recorder, number: int, question: Question, about: dict[str, Any]
    ) -> None:
        self.recorder = recorder
        self.question = question
        self._number = number
        self._about = about
        self._started_s = time.monotonic()

    def note(self, **facts: Any) -> None:
        """Adds facts to what is known of the call."""
        self._about |= facts

    def elapsed_ms(self) -> float:
        """Milliseconds since it was asked."""
        return round((time.monotonic() - self._started_s) * 1000, 1)

    def end(self, response: dict[str, Any], error: str = "") -> Future[None] | None:
        """Records the response; what it returns is for `wait` or `wait_async` of the recorder."""
        ended: dict[str, Any] = {"state": DONE, "latency_ms": self.elapsed_ms()}
        if error:
            ended |= {"state": FAILED, "error": error}
        about = self._about | ended
        try:
            return self.recorder.ended(self._number, self.question, about, response)
        except Exception:
            # Whatever is wrong with the record, the program must get its answer.
            LOG.exception("call %d, %s, has no answer on record", self._number, self.question)
            return None

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Calls that are made in this block are part of this call."""
        token = within.set(self._number)
        try:
            yield
        finally:
            within.reset(token)


def _place() -> str:
    """Where the program's own code asks, for people."""
    libraries = map(sysconfig.get_path, ("stdlib", "platstdlib", "purelib", "platlib"))
    installed = (str(Path(__file__).parent), *libraries)
    for frame in reversed(traceback.extract_stack()):
        if not frame.filename.startswith(installed):
            return f"\n  asked by {frame.name} in {frame.filename}, line {frame.lineno}"
    return ""


def _told(question: Question, about: dict[str, Any]) -> str:
    """The reason of the commit that records an answer."""
    facts = [f"{about['latency_ms'] / 1000:.1f} s"]
    if tokens := about.get("tokens"):
        facts.insert(0, f"{tokens['input']} + {tokens['output']} tokens")
    verb = "answered" if about["state"] == DONE else "failed"
    return f"{_name_in_reason(question)} {verb}: {', '.join(facts)}"


def _is_named_by_path(question: Question) -> bool:
    return question.name == question.request.get("target")


def _name_in_reason(question: Question) -> str:
    """Reasons cannot be erased, and the path of a URL may hold personal data."""
    return "HTTP request" if _is_named_by_path(question) else str(question)
