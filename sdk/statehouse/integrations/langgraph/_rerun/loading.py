"""Turns the caller's threads into runs, a few at a time, so that memory does not grow with them."""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from statehouse import AsyncStatehouse, InvalidRequestError
from statehouse._toolkit.reruns import Backtest, Past, check_inputs, load_pasts
from statehouse.errors import (
    LostValueError,
    NotAuthenticatedError,
    RerunError,
    TrimmedError,
    UnavailableError,
)
from statehouse.integrations.langgraph._format import layout
from statehouse.integrations.langgraph._format.thread_ids import thread_agent
from statehouse.integrations.langgraph._rerun import recorded
from statehouse.integrations.langgraph._rerun.recorded import Attempt, Superstep
from statehouse.integrations.langgraph._rerun.results import StepRerun
from statehouse.integrations.langgraph._rerun.step_run import Setup, StepRun, Task
from statehouse.integrations.langgraph._saver.loading import reader
from statehouse.integrations.langgraph._saver.loading.listed_chunks import SharedChunks
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._store.store import StatehouseStore
from statehouse.models.events import TRUNCATED

Selection = dict[str, set[int] | None]
"""By agent: the commits of the wanted steps, or None for all."""

_BATCH_TASKS: Final = 16
"""Each has a whole state in memory."""


def selection_of(threads: Iterable[Any], namespace: str) -> Selection:
    """Check the `threads` of `rerun_steps`."""
    if isinstance(threads, str | bytes) or not isinstance(threads, Iterable):
        raise InvalidRequestError(
            f"threads is of the type {type(threads).__name__}; pass a list, such as of ids, the"
            " `readers` of impact or the `threads` of a trace"
        )
    selection: Selection = {}
    for given in threads:
        thread = getattr(given, "commit", given)  # A trace's `Reader` has an `AgentCommit`.
        if getattr(thread, "namespace", namespace) != namespace:
            raise InvalidRequestError(
                f"{thread.agent_id} is in the namespace {thread.namespace}, but the graph's saver"
                f" is in {namespace}. Nothing was run; pass only the threads of that namespace"
            )
        agent_id = getattr(thread, "agent_id", None) or thread_agent(thread)
        commits = selection.setdefault(agent_id, set())
        if not hasattr(thread, "commit_ts"):
            selection[agent_id] = None
        elif commits is not None:
            commits.add(thread.commit_ts)
    return selection


@contextmanager
def refusing(result: StepRerun) -> Iterator[None]:
    """Refuse a step if the block fails, as for a class that no longer loads. The others go on."""
    try:
        yield
    except (UnavailableError, NotAuthenticatedError):
        raise
    except LostValueError as error:
        result.error = _lost(str(error))
    except Exception as error:
        result.error = error
    if result.error is not None:  # The frames hold the step's state.
        result.error.__traceback__ = result.error.__context__ = None


def _lost(problem: str) -> RerunError:
    error = RerunError(problem)
    error.is_lost = True
    return error


class Loader:
    """Reads the threads of one call of `rerun_steps`.

    Attributes:
        results: One for each step that it has found so far.
        nodes_seen: The nodes of all selected steps, named or not.
    """

    def __init__(
        self, setup: Setup, backtest: Backtest, selection: Selection, nodes: frozenset[str]
    ) -> None:
        self._setup, self._backtest, self._nodes = setup, backtest, nodes
        self._codec, self._chunks = Codec(setup.saver.serde), SharedChunks()
        self._threads, self._thread_count = deque(selection.items()), len(selection)
        self._tasks = deque[Task]()
        self._found: set[tuple[int, str]] = set()
        self.results: list[StepRerun] = []
        self.nodes_seen: set[str] = set()

    async def next_batch(self, client: AsyncStatehouse) -> list[tuple[StepRerun, StepRun | None]]:
        """Load some more steps, or none at the end. One that is refused has no run."""
        while self._threads and len(self._tasks) < _BATCH_TASKS:
            thread, commits = self._threads.popleft()
            missing = StepRerun(0, thread_id=thread)
            with refusing(missing):
                await self._find_tasks(client, thread, commits)
            if missing.error is not None:
                self.results.append(missing)
        if read_count := self._thread_count - len(self._threads):
            self._backtest.total = len(self._found) * self._thread_count // read_count
        tasks = [self._tasks.popleft() for _ in range(min(len(self._tasks), _BATCH_TASKS))]
        commits_of_all = [attempt.commit_ts for task in tasks for attempt in task.attempts]
        pasts = iter(await load_pasts(client, self._backtest, commits_of_all))
        batch: list[tuple[StepRerun, StepRun | None]] = []
        for task, rows in zip(tasks, await self._read_chunks(client, tasks), strict=True):
            own_pasts, run = [next(pasts) for _ in task.attempts], None
            with refusing(task.result):
                run = await self._prepare(client, task, rows, own_pasts)
            batch.append((task.result, run))
        return batch

    async def _find_tasks(
        self, client: AsyncStatehouse, thread: str, commits: set[int] | None
    ) -> None:
        """Queue a thread's steps. Raises if some of the wanted ones are missing."""
        stored = await recorded.read_thread(client, self._codec, thread)
        if not stored.steps:
            raise _lost("it does not exist, was deleted or erased, or is no LangGraph thread")
        is_lost, found_commits = False, set[int]()
        for step in stored.steps:
            try:
                await recorded.name_sends(client, self._codec, step)
            except LostValueError:
                is_lost = True
        for step in stored.steps:
            for attempt in step.attempts:
                if commits is None or attempt.commit_ts in commits:
                    found_commits.add(attempt.commit_ts)
                    self._add(step, attempt)
        if is_lost or (stored.has_gaps if commits is None else commits - found_commits):
            raise _lost("some of its steps were pruned or trimmed, or ran with durability='exit'")

    def _add(self, step: Superstep, attempt: Attempt) -> None:
        name, identity = step.name_of(attempt.place.node), (attempt.commit_ts, attempt.task_id)
        if attempt.place.node not in ("", layout.START):
            self.nodes_seen.add(name)
        # A fork has the steps of its original.
        if name not in self._nodes or identity in self._found or self._was_cancelled(attempt):
            return
        self._found.add(identity)
        thread_id = step.graph.named(step.record.value.get("names")).thread_id
        result = StepRerun(
            attempt.commit_ts, thread_id=thread_id, node=name, task_id=attempt.task_id
        )
        task = Task(result, step, attempt)
        if self._setup.follow:
            has_followers = attempt.is_completed and step.next is not None
            unfollowed = (), step.metadata["step"] + 1
            task.followers, task.last_step = (
                step.following(self._setup.follow) if has_followers else unfollowed
            )
        self.results.append(result)
        self._tasks.append(task)

    def _was_cancelled(self, attempt: Attempt) -> bool:
        """Such an attempt has no result to compare. A task beside it failed, or the caller left."""
        errors = [write.value for write in attempt.writes if write.channel == layout.ERROR]
        return any(str(self._codec.loads(*error)).startswith("CancelledError(") for error in errors)

    async def _read_chunks(self, client: AsyncStatehouse, tasks: list[Task]) -> list[list[Any]]:
        """Return the rows of each task's checkpoint. A trimmed one gets none."""
        matches = [(task.step.graph, task.step.record) for task in tasks]
        chunks, count = list[list[Any]](), len(matches)
        while remaining := matches[len(chunks) : len(chunks) + count]:
            try:
                rows, _ = await reader.read_chunks(client, remaining, shared=self._chunks)
            except TrimmedError:
                rows, count = [[]] if count == 1 else [], 1
            chunks += rows
        return chunks

    async def _prepare(
        self, client: AsyncStatehouse, task: Task, rows: list[Any], pasts: list[Past]
    ) -> StepRun:
        for past in pasts:
            if past.failure is not None:
                raise past.failure
            if TRUNCATED in past.decoded.metadata.extra:
                raise past.refuse("it read more memories than a commit records")
            with past.real_calls():
                await check_inputs(client, past)
        pasts.sort(key=lambda past: past.at)
        step = task.step
        saved = reader.decode_listed(self._codec, step.graph, step.record, rows, self._chunks)
        run = StepRun(self._setup, task, saved, pasts)
        if isinstance(store := self._setup.store, StatehouseStore):
            client = client.with_options(namespace=store._clients.namespace)  # noqa: SLF001
        await run.memories.load_writes(client)
        return run
