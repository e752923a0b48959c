"""Traces that users have started, and their repairs, kept in memory for the pages that follow.

A trace can take a while, and its text may be personal data. So it runs in the background, and its
URL has only a random id. Each login has its own traces.

There are two kinds of background work. A *task* traces, repairs or asks a model, and the page shows
its progress. The *follower* finds the readers of newly confirmed memories. That takes a scan, so
the person goes on deciding meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from statehouse import (
    AsyncStatehouse,
    NotFoundError,
    PermissionDeniedError,
    StatehouseError,
    provenance,
)
from statehouse.console.permissions import read_access
from statehouse.console.worker_loop import WorkerLoop
from statehouse.errors import TrimmedError
from statehouse.models import AccessCheck
from statehouse.provenance import Remaining, RepairPlan, RepairResult, Trace
from statehouse.provenance._walk.start import start_commit_of
from statehouse.provenance.model import FIRST_SEARCH_LIMIT

if TYPE_CHECKING:
    from statehouse.integrations.langgraph import ModelJudge

NewJudge: TypeAlias = Callable[..., "ModelJudge"]
"""Takes a `ModelJudge`'s options. Each use needs a new judge, which counts its own calls."""

LIFETIME_S: Final = 3600
INVESTIGATIONS_MAX: Final = 16
"""Beyond this, the oldest is dropped."""
_FOLLOWER_WAIT_S: Final = 0.3
"""A decision waits this long for a scan that it starts. In a small store, that is enough."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A user's answer about a text or a sentence.

    Attributes:
        verdicts: Its verdicts, by the id of each sentence.
        earlier: The verdicts that it replaced, which an undo restores.
    """

    verdicts: Mapping[str, bool | None]
    earlier: Mapping[str, bool | None]


@dataclass(frozen=True, slots=True)
class Preview:
    """A plan that a page has shown, and what it was made from.

    `earlier` is the plan of the form that asked for this one. A reload sends that form again.
    """

    plan: RepairPlan
    trace: Trace
    replacement: str | None
    statement: str | None
    earlier: RepairPlan | None = None


@dataclass(slots=True)
class Repair:
    """A repair that was begun.

    Attributes:
        preview: What was shown.
        choices: The form's actions and edits, by which a repeated form is recognized.
        plan: The preview's plan with those choices.
        result: None if it was interrupted.
        reverted: The result of its revert.
    """

    preview: Preview
    choices: object
    plan: RepairPlan
    result: RepairResult | None = None
    reverted: RepairResult | None = None


@dataclass(slots=True)
class Investigation:
    """One text, from its trace to its repair. One task at a time works on it.

    Attributes:
        namespace: The namespace of the answer or the memory.
        text: The wrong words.
        start: The arguments of `provenance.trace` that name the answer or the memory.
        now: The clock.
        actor: Who is recorded with the verdicts.
        may_store: False on a read-only console, and once the node has refused to store verdicts.
        search_limit: As for `provenance.trace`. None once the user has asked for all threads.
        start_ts: The commit that wrote that answer or memory. 0 until a trace has found it.
        traced_at: When the trace, and the search after it, ended.
        is_seen: Whether a page has shown the trace since it was made anew.
        has_news: Whether the trace has changed since a page last showed it.
        checked_ts: Up to this commit, nothing that the trace has read was erased.
        unstored: The user's verdicts that are not stored. A new trace would not find them.
        decisions: The user's answers, by the id of the question or sentence, the latest last.
        judge: The judge that was asked last.
        preview: The latest preview.
        remaining: What a search found after the latest repair or revert, by the present verdicts.
        progress: The running work's stage, and how many of how many items it has done.
        error: Why the latest task failed.
        verdict_error: Why the latest verdicts could not be applied, stored or followed.
        worker: Runs every call that takes the trace, since those decode and rank customers' texts.
    """

    namespace: str
    text: str
    start: dict[str, Any]
    now: Callable[[], datetime]
    actor: str
    may_store: bool
    id: str = field(default_factory=lambda: secrets.token_urlsafe(12))
    search_limit: int | None = FIRST_SEARCH_LIMIT
    trace: Trace | None = None
    start_ts: int = 0
    traced_at: datetime | None = None
    is_seen: bool = False
    has_news: bool = False
    checked_ts: int = 0
    unstored: dict[str, bool | None] = field(default_factory=dict)
    decisions: dict[str, Decision] = field(default_factory=dict)
    judge: ModelJudge | None = None
    preview: Preview | None = None
    repairs: dict[str, Repair] = field(default_factory=dict)
    remaining: Remaining | None = None
    progress: tuple[str, int, int] = ("", 0, 0)
    error: str = ""
    verdict_error: str = ""
    worker: WorkerLoop = field(default_factory=WorkerLoop)
    _with_all_customers: Trace | None = None
    _task: asyncio.Task[None] | None = None
    _model_task: asyncio.Task[None] | None = None
    _follower: asyncio.Task[None] | None = None
    _updating: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def is_running(self) -> bool:
        """Whether a task is working on it."""
        return self._task is not None and not self._task.done()

    @property
    def is_asking_model(self) -> bool:
        """Whether that task is asking a model."""
        return self.is_running and self._task is self._model_task

    @property
    def is_following(self) -> bool:
        """Whether the readers of confirmed memories are being looked for."""
        return self._follower is not None and not self._follower.done()

    @property
    def noes_in_a_row(self) -> int:
        """How many of the latest decisions found nothing wrong."""
        count = 0
        for decision in reversed(self.decisions.values()):
            if any(decision.verdicts.values()):
                break
            count += 1
        return count

    @property
    def with_all_customers(self) -> Trace | None:
        """The result of `start_full_csv`, unless the verdicts have changed since."""
        full, trace = self._with_all_customers, self.trace
        if full is None or trace is None or full.matcher.verdicts != trace.matcher.verdicts:
            return None
        return full

    async def is_start_gone(self, client: AsyncStatehouse) -> bool:
        """Return whether the answer or the memory that had the text was erased or trimmed."""
        if not self.start_ts:
            return False
        agent_id, key = self.start.get("memory") or (self.start["thread"], "")
        events = client.replay(agent_id, self.start_ts, self.start_ts, prefix=key, preview_bytes=0)
        try:
            operations = [operation async for event in events for operation in event.operations]
        except (NotFoundError, TrimmedError):
            return True
        return any(item.erased for item in operations if not key or item.key == key)

    async def wait(self, timeout_s: float | None) -> None:
        """Wait until the task has ended, or the time is up."""
        if self._task:
            await asyncio.wait([self._task], timeout=timeout_s)

    async def wait_for_follower(self, timeout_s: float | None) -> None:
        """Wait until the follower has ended, or the time is up."""
        if self._follower:
            await asyncio.wait([self._follower], timeout=timeout_s)

    # -- Verdicts

    async def decide(
        self, client: AsyncStatehouse, name: str, verdicts: Mapping[str, bool]
    ) -> None:
        """Take the user's answer about the question or sentence with this id, and store it."""
        earlier = self.trace.verdicts if self.trace else {}
        self.decisions.pop(name, None)
        self.decisions[name] = Decision(verdicts, {item: earlier.get(item) for item in verdicts})
        self.unstored.update(verdicts)
        await self.update(client)

    async def undo(self, client: AsyncStatehouse, name: str) -> None:
        """Take back one of `decisions`, or else anyone's verdict on the sentence with this id."""
        decision = self.decisions.pop(name, None)
        self.unstored.update(decision.earlier if decision else {name: None})
        await self.update(client)

    async def update(self, client: AsyncStatehouse) -> None:
        """Apply the user's new verdicts, and those that others have stored."""
        self.verdict_error = ""
        try:
            await self._continue(client)
        except StatehouseError as error:
            self.verdict_error = str(error)
            return
        if self.trace and self.trace.pending and not (self.is_following or self.is_running):
            self._follower = asyncio.create_task(self._follow(client))
            await self.wait_for_follower(_FOLLOWER_WAIT_S)

    async def _continue(self, client: AsyncStatehouse) -> None:
        async with self._updating:
            before, verdicts = self.trace, dict(self.unstored)
            if before is None:
                return
            trace = await self.worker.run(
                provenance.continue_trace(client, before, verdicts, follow=False)
            )
            # If the text was traced anew meanwhile, this result may have something that is erased.
            if self.trace is before:
                self.trace, self.has_news = trace, True
                if trace.matcher.verdicts != before.matcher.verdicts:
                    self.remaining = None
            await self._store(client, trace, verdicts)

    async def _store(
        self, client: AsyncStatehouse, trace: Trace, verdicts: Mapping[str, bool | None]
    ) -> None:
        """Store the new verdicts of a trace. `verdicts` are the user's that it was given."""
        if not self.may_store:
            return
        try:
            await self.worker.run(provenance.store_verdicts(client, trace, actor=self.actor))
        except PermissionDeniedError:
            self.may_store = False
            return
        for sentence_id, states in verdicts.items():
            if self.unstored.get(sentence_id) is states:
                self.unstored.pop(sentence_id, None)

    async def _follow(self, client: AsyncStatehouse) -> None:
        try:
            while self.trace and self.trace.pending:
                await self.worker.run(
                    provenance.continue_trace(client, self.trace, progress=self._report)
                )
                await self._continue(client)  # The scan's own result lacks the latest verdicts.
        except Exception as error:
            self.verdict_error = _message_of(error)

    # -- Tasks

    def start_trace(self, client: AsyncStatehouse) -> None:
        """Trace the text, in place of an earlier result."""
        self.trace = self._with_all_customers = None
        self._start(lambda: self._trace(client))

    def start_full_csv(self, client: AsyncStatehouse, trace: Trace) -> None:
        """Find the customers of the threads that the present trace has not read."""

        async def read() -> None:
            self._with_all_customers = await self.worker.run(
                provenance.with_all_customers(client, trace, progress=self._report)
            )

        self._start(read)

    def start_model(self, client: AsyncStatehouse, new_judge: NewJudge) -> None:
        """Let a model guess at the texts that nobody has decided."""
        # One trace asks about a text only once, even if that call failed.
        is_retry = self.judge is not None and self.judge.unchecked > 0
        judge = self.judge = new_judge(progress=self._report)

        async def ask() -> None:
            if is_retry or self.trace is None:
                await self._trace(client)
            if self.trace is None:
                return
            try:
                await self.worker.run(
                    provenance.continue_trace(
                        client, self.trace, judge=judge.acall, progress=self._report
                    )
                )
            except asyncio.CancelledError:
                # Stopped. The page's next update stores the guesses of the finished rounds.
                self.has_news = False
                raise
            await self._continue(client)

        self._start(ask)
        self._model_task = self._task

    def start_repair(self, client: AsyncStatehouse, repair: Repair, **attribution: Any) -> None:
        """Apply a repair, or resume it. Then trace again: the text may have spread meanwhile."""
        self.repairs[repair.plan.id] = repair

        async def apply() -> None:
            repair.result = await provenance.apply_repair(
                client, repair.plan, **attribution, progress=self._report
            )
            if not self.may_store:
                self.unstored.update(repair.plan.verdicts)
            await self._trace(client)

        self._start(apply)

    def start_revert(self, client: AsyncStatehouse, repair: Repair, **attribution: Any) -> None:
        """Revert one of the repairs, and trace again."""

        async def revert() -> None:
            repair.reverted = await _revert(client, repair.plan, attribution)
            await self._trace(client)

        self._start(revert)

    def stop_model(self) -> None:
        """Start no more calls to the model."""
        if self._model_task:
            self._model_task.cancel()

    def cancel_trace(self) -> None:
        """Stop the work whose result nobody can see any more. A repair runs to its end."""
        self.stop_model()
        if self._follower:
            self._follower.cancel()
        if self._task and self.trace is None:
            self._task.cancel()

    def _start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception as error:
                self.error = _message_of(error)

        if self._follower:
            self._follower.cancel()
        self.progress, self.error, self.remaining = ("starting", 0, 0), "", None
        self.verdict_error = ""
        self._task = asyncio.create_task(run())

    async def _trace(self, client: AsyncStatehouse) -> None:
        trace = await self.worker.run(
            provenance.trace(
                client,
                self.text,
                **self.start,
                verdicts=dict(self.unstored),
                search_limit=self.search_limit,
                progress=self._report,
            )
        )
        self.trace, self.traced_at, self.checked_ts = trace, self.now(), trace.commit_ts
        self.start_ts = start_commit_of(trace)
        self.is_seen, self.has_news = False, True
        self._with_all_customers = None
        if self.repairs:
            self.remaining = await self.worker.run(
                provenance.find_remaining(client, trace, progress=self._report)
            )
            self.traced_at = self.now()

    def _report(self, stage: str, done: int, total: int) -> None:
        self.progress = (stage, done, total)


def _message_of(error: Exception) -> str:
    """Return what a page says about an error in the background."""
    if isinstance(error, StatehouseError):
        return str(error)
    logging.getLogger("statehouse").error("a trace or a repair failed", exc_info=error)
    return "Internal error in the console. Check its terminal output for details."


async def _revert(
    client: AsyncStatehouse, plan: RepairPlan, attribution: dict[str, Any]
) -> RepairResult:
    """Revert a repair in each namespace that it was to change."""
    results = list[RepairResult]()
    for namespace in sorted({row.namespace for row in plan.changes if row.action != "skip"}):
        scoped = client.with_options(namespace=namespace)
        with suppress(NotFoundError):  # It changed nothing there.
            results.append(await provenance.revert_repair(scoped, plan.id, **attribution))
    return RepairResult(
        plan.id,
        tuple(name for result in results for name in result.changed),
        tuple(name for result in results for name in result.conflicts),
        tuple(commit_ts for result in results for commit_ts in result.commits),
    )


class Investigations:
    """Those of one login."""

    def __init__(self) -> None:
        self._by_id: dict[str, Investigation] = {}
        self._access: AccessCheck | None = None

    async def drop_if_access_changed(self, client: AsyncStatehouse, *, has_leader: bool) -> None:
        """Drop them all if the user or its roles have changed. Await this before `add` and `get`.

        A trace holds what its user could read when it ran, and the node does not see it again.
        """
        access = await read_access(client, has_leader=has_leader)
        if access != self._access:
            self._access = access
            for investigation_id in list(self._by_id):
                self._drop(investigation_id)

    def add(self, investigation: Investigation) -> None:
        """Keep it for `LIFETIME_S`."""
        self._by_id[investigation.id] = investigation
        asyncio.get_running_loop().call_later(LIFETIME_S, self._drop, investigation.id)
        for oldest in list(self._by_id)[:-INVESTIGATIONS_MAX]:
            self._drop(oldest)

    async def get(self, client: AsyncStatehouse, investigation_id: str) -> Investigation:
        """Return one of the client's namespace, or raise NotFoundError.

        One whose start was erased is dropped, because its own text is a copy of what was erased.
        """
        found = self._by_id.get(investigation_id)
        if found is None or found.namespace != client.namespace:
            raise NotFoundError(
                "This trace is not available: the console keeps a trace for an hour, only for the"
                " user who started it, and until their permissions change. Open the answer or the"
                " memory, and trace it again. If this keeps happening, the load balancer must send"
                " each person to one replica."
            )
        if await found.is_start_gone(client):
            self._drop(investigation_id)
            raise NotFoundError(
                "This trace is not available: the answer or the memory at which it started has been"
                " erased or trimmed."
            )
        return found

    def _drop(self, investigation_id: str) -> None:
        if investigation := self._by_id.pop(investigation_id, None):
            investigation.cancel_trace()
