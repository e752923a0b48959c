"""Takes the customers of a batch through a phase, so that one's error stops no other."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from statehouse import AsyncStatehouse
from statehouse.errors import StatehouseError
from statehouse.forgetting._customer.check import SearchResult
from statehouse.forgetting._customer.erasing import Attempt
from statehouse.forgetting._customer.items import Item, requests_of
from statehouse.forgetting._customer.report import ProgressCallback, Report
from statehouse.forgetting._customer.request import Request
from statehouse.forgetting._customer.requests import Versions
from statehouse.forgetting._failures import interruption


@dataclass(slots=True, eq=False)
class Job:
    """One customer's request, and what the phases have found and done so far.

    Attributes:
        request: What to forget.
        actor: Stored with each erasure.
        reason: Stored with each erasure, and never erased.
        confirmed: The names of the items that the operator saw. No others are erased, except their
            forks. None stands for all that is selected.
        shown_at: The `examined_at` of the preview that the operator saw, or 0.
        report: The latest plan, and in the end the result.
        found: Where the last search found the request's texts.
        attempt: What this call has erased.
        versions: Those of its memories whose readers are looked for. None if there is no need to.
        readers: The agents that read them.
        waiting: The members that have not confirmed that they cleared their disks.
        error: What ended the job early.
    """

    request: Request
    actor: str = ""
    reason: str = ""
    confirmed: Collection[str] | None = None
    shown_at: int = 0
    report: Report = field(init=False)
    found: SearchResult = field(default_factory=SearchResult)
    attempt: Attempt = field(default_factory=Attempt)
    versions: list[Versions] | None = None
    readers: set[str] = field(default_factory=set)
    waiting: tuple[str, ...] = ()
    error: StatehouseError | None = None

    def __post_init__(self) -> None:
        self.report = Report(self.request, items=())

    @property
    def metadata(self) -> dict[str, Any]:
        """The metadata of its commits."""
        run_id = self.request.run_id if self.request.may_store_run_id else ""
        return {"actor": self.actor, "reason": self.reason, "run_id": run_id}

    @property
    def erased_items(self) -> list[Item]:
        """What may be erased by now, also by an earlier attempt that was interrupted."""
        items = self.report.having("erased") + self.attempt.in_doubt + self.attempt.erased_items
        return items + [requests_of(thread) for thread in self.attempt.requests.threads]

    def fail(self, error: StatehouseError) -> None:
        """End the job with an error, which names what it has erased."""
        self.error = error
        if names := [item.name for item in self.attempt.erased_items]:
            self.error = interruption(error, "erased", names)
            self.error.__cause__ = error

    def result(self) -> Report:
        """Return its report, or raise its error."""
        if self.error is not None:
            raise self.error
        return self.report


class Batch:
    """Runs phases for the jobs that have not failed."""

    def __init__(
        self, client: AsyncStatehouse, jobs: Sequence[Job], progress: ProgressCallback
    ) -> None:
        self._client = client
        self._jobs = jobs
        self._progress = progress

    async def each(self, phase: Callable[[Job, ProgressCallback], Awaitable[None]]) -> None:
        """Run a phase for one job after another."""
        for number, job in enumerate(self._jobs, start=1):
            if job.error is not None:
                continue
            try:
                await phase(job, self._progress_of(number))
            except StatehouseError as error:
                job.fail(error)
                await self._stop_if_unreachable()

    async def together(
        self,
        phase: Callable[[list[Job], ProgressCallback], Awaitable[None]],
        *,
        where: Callable[[Job], bool] = lambda _: True,
    ) -> None:
        """Run a phase once for all jobs that meet a condition. It must be safe to repeat."""
        await self._run_together(phase, [job for job in self._jobs if where(job)])

    async def _run_together(
        self, phase: Callable[[list[Job], ProgressCallback], Awaitable[None]], jobs: list[Job]
    ) -> None:
        jobs = [job for job in jobs if job.error is None]
        if not jobs:
            return
        try:
            await phase(jobs, self._progress)
        except StatehouseError as error:
            if len(jobs) == 1:
                jobs[0].fail(error)
            await self._stop_if_unreachable()
            # Halving finds the job that caused the error, and lets the others still share the work.
            if len(jobs) > 1:
                middle = len(jobs) // 2
                await self._run_together(phase, jobs[:middle])
                await self._run_together(phase, jobs[middle:])

    async def _stop_if_unreachable(self) -> None:
        """Fail all jobs if the cluster does not answer. Each would wait for its own timeout."""
        remaining = [job for job in self._jobs if job.error is None]
        if not remaining:
            return
        try:
            await self._client.head()
        except StatehouseError as error:
            for job in remaining:
                job.fail(error)

    def _progress_of(self, number: int) -> ProgressCallback:
        if len(self._jobs) == 1:
            return self._progress
        return lambda step: self._progress(f"Customer {number:,} of {len(self._jobs):,}. {step}")
