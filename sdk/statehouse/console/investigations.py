"""Traces that users have started, and their repairs, kept in memory for the pages that follow.

A trace can take a while, and its text may be personal data. So it runs in the background, and its
URL has only a random id. Each login has its own traces.
"""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Final

from statehouse import AccessCheck, AsyncStatehouse, NotFoundError, StatehouseError, provenance
from statehouse.console.permissions import read_access
from statehouse.provenance import Remaining, RepairPlan, RepairResult, Trace

LIFETIME_S: Final = 3600
INVESTIGATIONS_MAX: Final = 16
"""Beyond this, the oldest is dropped."""


@dataclass(slots=True)
class Repair:
    """A repair that was begun. `result` is None if it was interrupted."""

    plan: RepairPlan
    replacement: str | None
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
        traced_at: When the trace, and the search after it, ended.
        is_seen: Whether a page has shown the trace.
        previewed: The plan of the latest preview.
        replacement: Its right text.
        remaining: What a search found after the latest repair or revert.
        progress: The running task's stage, and how many of how many items it has done.
        error: Why the latest task failed.
    """

    namespace: str
    text: str
    start: dict[str, Any]
    now: Callable[[], datetime]
    id: str = field(default_factory=lambda: secrets.token_urlsafe(12))
    trace: Trace | None = None
    traced_at: datetime | None = None
    is_seen: bool = False
    previewed: RepairPlan | None = None
    replacement: str | None = None
    repairs: dict[str, Repair] = field(default_factory=dict)
    remaining: Remaining | None = None
    progress: tuple[str, int, int] = ("", 0, 0)
    error: str = ""
    _task: asyncio.Task[None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether a task is working on it."""
        return self._task is not None and not self._task.done()

    async def wait(self, timeout_s: float | None) -> None:
        """Wait until the task has ended, or the time is up."""
        if self._task:
            await asyncio.wait([self._task], timeout=timeout_s)

    def start_trace(self, client: AsyncStatehouse) -> None:
        """Trace the text, in place of an earlier result."""
        self.trace = None
        self._run(client, lambda: asyncio.sleep(0))

    def start_repair(self, client: AsyncStatehouse, plan: RepairPlan, **attribution: Any) -> None:
        """Apply the previewed plan with the user's choices, or resume it."""
        repair = self.repairs[plan.id] = Repair(plan, self.replacement)

        async def apply() -> None:
            repair.result = await provenance.apply_repair(
                client, plan, **attribution, progress=self._report
            )

        self._run(client, apply)

    def start_revert(self, client: AsyncStatehouse, repair: Repair, **attribution: Any) -> None:
        """Revert one of the repairs."""

        async def revert() -> None:
            repair.reverted = await _revert(client, repair.plan, attribution)

        self._run(client, revert)

    def cancel_trace(self) -> None:
        """Stop a trace that nobody can see any more. A repair runs to its end."""
        if self._task and self.trace is None:
            self._task.cancel()

    def _run(self, client: AsyncStatehouse, work: Callable[[], Awaitable[None]]) -> None:
        """Do the work, and then trace: the text may have spread while the user was deciding."""

        async def run() -> None:
            try:
                await work()
                trace = await provenance.trace(
                    client, self.text, **self.start, progress=self._report
                )
                self.trace, self.is_seen, self.traced_at = trace, False, self.now()
                if self.repairs:
                    self.remaining = await provenance.find_remaining(
                        client, trace, progress=self._report
                    )
                    self.traced_at = self.now()
            except StatehouseError as error:
                self.error = str(error)
            except Exception:
                logging.getLogger("statehouse").exception("a trace or a repair failed")
                self.error = "Internal error in the console. Check its terminal output for details."

        self.progress, self.error, self.remaining = ("starting", 0, 0), "", None
        self._task = asyncio.create_task(run())

    def _report(self, stage: str, done: int, total: int) -> None:
        self.progress = (stage, done, total)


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

    def get(self, investigation_id: str, namespace: str) -> Investigation:
        """Return one, or raise NotFoundError."""
        found = self._by_id.get(investigation_id)
        if found is None or found.namespace != namespace:
            raise NotFoundError(
                "This trace is not available: the console keeps a trace for an hour, only for the"
                " user who started it, and until their permissions change. Open the answer or the"
                " memory, and trace it again. If this keeps happening, the load balancer must send"
                " each person to one replica."
            )
        return found

    def _drop(self, investigation_id: str) -> None:
        if investigation := self._by_id.pop(investigation_id, None):
            investigation.cancel_trace()
