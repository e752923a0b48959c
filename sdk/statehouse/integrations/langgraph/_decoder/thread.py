"""Reads a LangGraph thread as a conversation."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Final

from statehouse._values.names import is_shortened, name_or_segment
from statehouse.config import user_metadata
from statehouse.conversations import Decoder
from statehouse.conversations._decoding.decoders import (
    Leftovers,
    OutlineCache,
    RecordedCalls,
    StoredAnswer,
)
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import USER_FIELD, Labels, ThreadStatus
from statehouse.conversations._files import FILES
from statehouse.conversations.model import (
    EARLIER,
    INPUT,
    THREAD_DELETED,
    AbandonedBranch,
    Conversation,
    ConversationRun,
    Interrupt,
    Message,
    Placeholder,
    Step,
    Thread,
)
from statehouse.errors import TrimmedError
from statehouse.integrations.langgraph._decoder import summary
from statehouse.integrations.langgraph._decoder.branches import (
    abandoned_branches,
    may_have_branched,
)
from statehouse.integrations.langgraph._decoder.changes import Edge, MessageChannel
from statehouse.integrations.langgraph._decoder.files import is_deep_agent, with_writes
from statehouse.integrations.langgraph._decoder.functional import PREVIOUS, split_input
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._decoder.leftovers import leftovers_of
from statehouse.integrations.langgraph._decoder.outline import (
    OutlineReader,
    ThreadCache,
    outermost_call,
)
from statehouse.integrations.langgraph._decoder.recorded_usage import add_recorded_calls
from statehouse.integrations.langgraph._decoder.redaction import redacted_record
from statehouse.integrations.langgraph._decoder.resume_code import code_of_resume
from statehouse.integrations.langgraph._decoder.serialization import MESSAGES
from statehouse.integrations.langgraph._decoder.state import (
    message_channel,
    omitted_deltas,
    other_state,
)
from statehouse.integrations.langgraph._decoder.steps import (
    StepBuilder,
    is_separate_input,
    pending_messages,
    read_pending,
    read_tasks,
    read_transitions,
    task_steps,
)
from statehouse.integrations.langgraph._decoder.stored_answers import stored_answers
from statehouse.integrations.langgraph._decoder.titles import title_of_input
from statehouse.integrations.langgraph._decoder.unshown import unshown_state
from statehouse.integrations.langgraph._format.layout import (
    BACKGROUND_TASKS,
    CHECKPOINTS,
    NEWEST,
    START,
    THREAD_KEYS,
    WRITES,
    GraphKeys,
    quoted,
)
from statehouse.integrations.langgraph._format.user_field import state_user_name
from statehouse.models import Metadata
from statehouse.models.events import ReplayEvent
from statehouse.models.history import KeyVersion

_OPENING_CHECKPOINTS: Final = 3
_PREFETCH_CHECKPOINTS: Final = 200
_PREFETCH_SUBGRAPH_CHECKPOINTS: Final = 10
_SUBGRAPH_DEPTH_MAX: Final = 16

_Subgraphs = dict[tuple[str, str], list[str]]
"""The paths of subgraphs, by their parent's path and the task or node that runs them."""


class LangGraphDecoder(Decoder):
    """Decodes the threads of `StatehouseSaver`. A path is a checkpoint namespace."""

    framework = "langgraph"
    records_approvals = True
    marks_tool_errors = True

    def owns(self, agent_id: str, key: str) -> bool:
        """Return whether a key belongs to this integration."""
        return key.startswith(THREAD_KEYS)

    def calling_steps(self, write: Metadata, steps: Sequence[Step]) -> Sequence[Step]:
        """Select by task or by node: one commit can hold the results of several parallel tasks."""
        if task_ids := write.extra.get(BACKGROUND_TASKS, "").split():
            return [step for step in steps if step.task_id in task_ids]
        return [step for step in steps if step.name == write.extra.get("node")] or steps

    def redacted(self, key: str, value: Any) -> Any:
        """Redact the metadata of a checkpoint."""
        return redacted_record(key, value)

    async def thread_id(self, source: Source) -> str:
        """Return the `thread_id`, which differs from the agent's id if that is shortened."""
        return await summary.thread_id(source)

    async def opening(self, source: Source, path: str) -> Sequence[Message]:
        """Read the first checkpoint with a user's message, the first input, or the latest."""
        reader = GraphReader(source, path)
        earliest, is_unreadable = await reader.earliest(_OPENING_CHECKPOINTS), False
        for checkpoint in earliest:
            messages = await _opening(reader, checkpoint)
            if any(message.role == "user" for message in messages):
                return messages
            is_unreadable |= any(isinstance(message.text, Placeholder) for message in messages)
        if earliest and not is_unreadable:
            messages = await _input_as_messages(reader, earliest[0])
            if any(message.role == "user" for message in messages):
                return messages
        # Retention may have trimmed the values of the first checkpoints.
        latest = await reader.latest(1)
        is_cheap = latest and not latest.rebuilds(MESSAGES)
        messages = await _opening(reader, latest) if latest and is_cheap else []
        if any(message.role == "user" for message in messages) or not earliest or is_unreadable:
            return messages
        # With durability="exit" the input is not stored. The first state usually has it.
        if earliest[0].source != "input":
            return _as_title(await other_state(reader, earliest[0], MESSAGES))
        return messages

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        """Return the call that resumes a thread. LangGraph does not restore a run's metadata."""
        latest = await GraphReader(source, "").latest(1)
        metadata = {}
        if latest is not None:
            metadata = await summary.metadata_of(source, "", latest) | latest.uuid_users
        return code_of_resume(
            thread,
            metadata,
            questions,
            commit_ts=source.commit_ts,
            unknown_names=await _omitted_user_names(source, thread, metadata),
            is_typescript=bool(latest and latest.is_typescript),
        )

    async def stored_answers(self, source: Source) -> Sequence[StoredAnswer]:
        """Read the tasks of the latest checkpoint, and those of the subgraphs that they run."""
        reader = GraphReader(source, "")
        head = await reader.latest(1)
        if head is None or head.loss:
            return ()
        transition = await read_tasks(reader, head)
        paths = await _subgraph_paths(source, [task_steps(transition)])
        readers = [GraphReader(source, path) for path in paths]
        subgraphs = [(subgraph, await subgraph.latest(1)) for subgraph in readers]
        return await stored_answers([(reader, head), *subgraphs])

    async def leftovers(self, source: Source, step: Step) -> Leftovers | None:
        """Return the results that were committed before the checkpoint that started their tasks."""
        return await leftovers_of(source, step)

    async def add_recorded_calls(
        self, source: Source, page: Conversation, known: RecordedCalls
    ) -> None:
        """Read the records of a saver with `record_requests=True`."""
        await add_recorded_calls(source, page, known)

    async def labels(self, source: Source) -> Labels:
        """Return the metadata and tags of all checkpoints."""
        return await summary.labels(source)

    async def clerks_tenants(self, source: Source) -> set[tuple[str, str]]:
        """Return the tenants that came from a `context=`, perhaps with a clerk."""
        return await summary.clerks_tenants(source)

    async def run_labels(
        self, source: Source, runs: Sequence[ConversationRun]
    ) -> list[Labels | None]:
        """Return the metadata and tags of a checkpoint that each run wrote."""
        return await summary.run_labels(source, runs)

    async def status(self, source: Source, tagged: ThreadStatus | None) -> ThreadStatus | None:
        """Read the status from the tasks: the attribute stays until the next checkpoint."""
        return await summary.status(source)

    async def unfinished(self, sources: Sequence[Source]) -> set[str]:
        """Return the threads whose latest checkpoint starts a task."""
        return await summary.unfinished_threads(sources)

    def records_reads(self, commits: Sequence[ReplayEvent]) -> bool:
        """The saver records what each step read from the store."""
        return True

    async def paths(self, source: Source) -> list[str]:
        """Return the graphs in a thread."""
        checkpoint = source.prefix(GraphKeys(source.agent_id, "").checkpoints, limit=1)
        rows, root = await source.read(source.prefix(NEWEST), source.key(NEWEST))
        # Deleting the latest checkpoint deletes `NEWEST` too, although earlier ones may remain.
        is_unlisted = root.version and not root.exists
        has_root = is_unlisted and (await source.read(checkpoint))[0]
        return ([""] if has_root or await source.erased([root]) else []) + [
            await _path_of(source, row.key[len(NEWEST) :]) for row in rows
        ]

    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a graph, with its subgraphs."""
        return await _ThreadReader(source, _subgraphs_of(paths)).read(path, limit, before)

    async def read_with_abandoned(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a graph, with its subgraphs and the branches that it has left."""
        reader = _ThreadReader(source, _subgraphs_of(paths))
        return await reader.read(path, limit, before, with_abandoned=True)

    async def may_have_abandoned(self, source: Source, since: int) -> bool:
        """Look for a branch among the checkpoints, without reading any message."""
        return await may_have_branched(GraphReader(source, ""), since)

    async def keys_deleted_at(self, source: Source) -> int:
        """Look at `NEWEST`, which is the first key that a deletion deletes.

        A rollback deletes that key too, while the thread goes on from an earlier checkpoint. The
        thread's deletion then began with that checkpoint.
        """
        root, key = GraphKeys(source.agent_id, ""), NEWEST
        while deletion := await _deletion_of(source, key):
            if deletion.metadata.reason == THREAD_DELETED:
                return deletion.commit_ts
            afterwards = replace(source, commit_ts=deletion.commit_ts)
            try:
                remaining = await afterwards.keys(root.checkpoints, limit=1, reverse=True)
            except TrimmedError:
                break
            if not remaining:
                return deletion.commit_ts
            key = remaining[0]
        return 0

    async def read_for_display(
        self, source: Source, paths: list[str], path: str, limit: int, before: str | None
    ) -> Conversation:
        """Read one page without a deep agent's snapshots, each of which has all its messages."""
        reader = _ThreadReader(source, _subgraphs_of(paths), for_display=True)
        return await reader.read(path, limit, before, with_abandoned=True)

    async def read_history(
        self,
        source: Source,
        limit: int,
        before: str | None,
        *,
        with_abandoned: bool,
        with_subgraphs: bool,
    ) -> Conversation:
        """Read one page without anything whose size depends on the thread's length."""
        reader = _ThreadReader(source, {}, for_history=True, finds_subgraphs=with_subgraphs)
        return await reader.read("", limit, before, with_abandoned=with_abandoned)

    async def state_after(self, source: Source, step: Step) -> Mapping[str, Any]:
        """Read the checkpoint from which a step resumes, on whichever branch that is."""
        if step.resume is None:
            return await super().state_after(source, step)
        reader = GraphReader(source, step.path)
        (checkpoint,) = await reader.checkpoints([(step.resume.checkpoint_id, source.commit_ts)])
        state = await other_state(reader, checkpoint, await message_channel(reader, checkpoint))
        if FILES in step.updates and is_deep_agent(checkpoint):
            # No checkpoint has the step's files while a parallel task runs, or after that failed.
            state[FILES] = with_writes(state.get(FILES, {}), [step.updates[FILES]])
        return state

    async def outline(
        self,
        source: Source,
        paths: list[str],
        path: str,
        limit: int | None,
        before: str | None,
        cache: OutlineCache,
    ) -> Conversation:
        """Read whole turns from the results of their tasks, without rebuilding any state."""
        if not isinstance(cache.content, ThreadCache):
            cache.content = ThreadCache()
        for key, is_deleted in cache.take_changes():
            cache.content.note_change(key, is_deleted=is_deleted)
        reader = _ThreadOutliner(source, _subgraphs_of(paths), source, cache.content)
        return await reader.read(path, limit, before, with_abandoned=True)

    async def unshown_state(self, source: Source, path: str) -> Mapping[str, Sequence[Any]]:
        """Return artifacts and content blocks, delta channels, and the data of unfinished tasks."""
        return await unshown_state(GraphReader(source, path))

    async def stored_messages(self, source: Source) -> Sequence[Message] | None:
        """Return the list in the latest checkpoint, unless a task has written to it since."""
        reader = GraphReader(source, "")
        head = await reader.latest(1)
        if head is None or head.loss:
            return None
        name = await message_channel(reader, head)
        if name == PREVIOUS or not head.is_array(name):
            return None
        (tasks,) = await reader.tasks([head])
        # The input of a run that has just started is in a channel of its own.
        if tasks or START in head.descriptors:
            return None
        return await MessageChannel(reader, name).messages(head)

    async def assumes_reducer(self, source: Source, path: str) -> bool:
        """Return whether there are writes of a delta channel, or pending ones, to apply."""
        reader = GraphReader(source, path)
        head = await reader.latest(1)
        if head is None or head.loss:
            return False
        name = await message_channel(reader, head)
        if head.rebuilds(name):
            return True
        if name not in head.versions and await omitted_deltas(reader, head):
            return True  # One of them may have the conversation, in writes that cannot be read.
        (tasks,) = await reader.tasks([head])
        return name != PREVIOUS and any(task.values(name) for task in tasks)

    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps that each commit recorded or applied, given the keys that it wrote."""
        checkpoints: dict[str, dict[int, str]] = defaultdict(dict)
        writes: dict[str, dict[int, str]] = defaultdict(dict)
        for commit_ts, keys in commits.items():
            for key in keys:
                if key.startswith(CHECKPOINTS):
                    graph, checkpoint_id = GraphKeys.of_checkpoint(source.agent_id, key)
                    checkpoints[graph.ns][commit_ts] = checkpoint_id
                elif key.startswith(WRITES) and key.count("/") == 5:
                    path, checkpoint_id = map(name_or_segment, key.split("/")[2:4])
                    writes[path][commit_ts] = checkpoint_id
        steps: dict[int, list[Step]] = {}
        for path in checkpoints.keys() | writes.keys():
            steps |= await _steps_by_commit(
                GraphReader(source, path), checkpoints[path], writes[path]
            )
        return steps


@dataclass(slots=True)
class _Branch:
    """The decoded steps of consecutive checkpoints.

    Attributes:
        edges: The checkpoints, each with its parent.
        steps: All steps, oldest first.
        last_step_ids: For each checkpoint that has steps before it, the id of the last of them.
        pending: The steps that followed the last checkpoint, and that none has applied.
        messages: The messages that the steps added and did not remove.
    """

    edges: Sequence[Edge]
    steps: list[Step] = field(default_factory=list)
    last_step_ids: dict[str, str] = field(default_factory=dict)
    pending: list[Step] = field(default_factory=list)
    messages: tuple[Message, ...] = ()


class _ThreadReader:
    """Reads the graphs of one thread.

    `for_history` reads only what `Decoder.read_history` needs. With `finds_subgraphs`, it looks up
    the subgraphs of the steps that it reads, so that the caller need not list them all.
    """

    def __init__(
        self,
        source: Source,
        subgraphs: _Subgraphs,
        outer: Source | None = None,
        *,
        for_history: bool = False,
        for_display: bool = False,
        finds_subgraphs: bool = False,
    ) -> None:
        self._source = source
        self._outer = outer or source
        self._subgraphs = subgraphs
        self._for_history = for_history
        self._for_display = for_display
        self._finds_subgraphs = finds_subgraphs

    async def read(
        self,
        path: str,
        limit: int | None,
        before: str | None,
        since: int = 0,
        *,
        with_abandoned: bool = False,
    ) -> Conversation:
        """Read the page that ends at the checkpoint `before`, with only commits after `since`."""
        source, reader = self._source, GraphReader(self._source, path, self._outer)
        conversation = Conversation("langgraph", source.agent_id, path, source.commit_ts)
        count = None if limit is None else limit + 1
        prefetch_count = _PREFETCH_SUBGRAPH_CHECKPOINTS if since else count or _PREFETCH_CHECKPOINTS
        head = await reader.latest(1 if before else prefetch_count)
        if before:
            (head,) = await reader.checkpoints([(before, source.commit_ts)])
        if head is None:
            return conversation
        edges, earlier = _page(await reader.ancestry(head, count, since), limit, since)
        if not edges:
            return conversation
        last = next((child for _, child in reversed(edges) if not child.loss), head)
        name = await message_channel(reader, last)
        subgraph_limit = None if self._for_history else limit
        current = await self._decode(reader, name, edges, subgraph_limit, with_pending=not before)
        abandoned: list[AbandonedBranch] = []
        if with_abandoned:
            abandoned = await self._abandoned(reader, name, current, is_latest_page=not before)
        latest = {step.task_id: step for step in current.pending}.values()
        # The interrupt of a `@task` is also that of its `@entrypoint`.
        interrupts = {
            interrupt.id or id(interrupt): interrupt
            for step in latest
            for interrupt in step.interrupts
        }
        return replace(
            conversation,
            steps=tuple(current.steps),
            messages=current.messages,
            state={} if self._for_history else await other_state(reader, last, name),
            interrupts=tuple(interrupts.values()),
            earlier=earlier,
            abandoned=tuple(abandoned),
        )

    async def _decode(
        self,
        reader: GraphReader,
        channel_name: str,
        edges: Sequence[Edge],
        limit: int | None,
        *,
        with_pending: bool,
    ) -> _Branch:
        """Decode consecutive checkpoints. `limit` applies to each of their subgraphs."""
        _, last = edges[-1]
        channel = MessageChannel(
            reader,
            channel_name,
            additions_only=self._for_history,
            trusts_writes=self._for_display and is_deep_agent(last),
        )
        if self._for_history:
            # A subgraph returns the whole conversation, so its result grows with the thread.
            await reader.outline_sole_tasks(_with_stored_outcome(edges, channel_name))
        # Its input has the whole conversation too, which the steps of its caller already show.
        skips_inputs = self._for_history and bool(reader.keys.ns)
        shown_edges = [edge for edge in edges if not (skips_inputs and _only_stores_input(edge))]
        transitions = await read_transitions(reader, channel, shown_edges)
        if with_pending and not last.loss:
            transitions.append(await read_pending(reader, channel, last))
        builder = StepBuilder(reader.keys.ns, channel_name, in_state_order=self._for_history)
        steps_by_transition = [builder.steps(transition) for transition in transitions]
        if self._finds_subgraphs:
            paths = await _subgraph_paths(self._source, steps_by_transition)
            self._subgraphs.update(_subgraphs_of(paths))
        branch = _Branch(edges)
        for transition, steps in zip(transitions, steps_by_transition, strict=True):
            branch.steps += await self._all_with_subgraphs(steps, transition.parent, limit)
            if transition.child is None:
                branch.pending = steps
            elif branch.steps:
                branch.last_step_ids[transition.child.id] = branch.steps[-1].id
        branch.messages = pending_messages(builder.messages, transitions[-1], branch.pending)
        return branch

    async def _abandoned(
        self, reader: GraphReader, channel_name: str, current: _Branch, *, is_latest_page: bool
    ) -> list[AbandonedBranch]:
        """Return what ran during a page's part of the current branch, but is not on it."""
        branches = []
        all_edges = list(current.edges)
        shown = {step.id: step for step in current.steps}
        last_step_ids = dict(current.last_step_ids)
        for edges in await abandoned_branches(reader, current.edges, is_latest_page=is_latest_page):
            all_edges += edges
            decoded = await self._decode(reader, channel_name, edges, None, with_pending=True)
            branch_point, first = edges[0]
            after = last_step_ids.get(branch_point.id, "") if branch_point else ""
            steps = _own_steps(decoded.steps, shown, suffix=first.id)
            own_ids = {step.id for step in steps}
            for _, child in edges:
                step_id = decoded.last_step_ids.get(child.id)
                last_step_ids[child.id] = step_id if step_id in own_ids else after
            if steps:
                branches.append(AbandonedBranch.of(after, steps))
                shown.update((step.id, step) for step in steps)
        branches.reverse()  # Oldest first, for those that leave the same step.

        for checkpoint in _with_discarded_results(all_edges):
            steps = await self._discarded_steps(reader, channel_name, checkpoint)
            steps = [step for step in steps if step.id not in shown]
            if steps:
                branches.append(AbandonedBranch.of(last_step_ids.get(checkpoint.id, ""), steps))
        return branches

    async def _discarded_steps(
        self, reader: GraphReader, channel_name: str, checkpoint: Checkpoint
    ) -> list[Step]:
        """Return the tasks that completed after a checkpoint and wrote messages."""
        (tasks,) = await reader.tasks([checkpoint])
        if not any(task.values(channel_name) for task in tasks):
            return []
        if self._for_history:  # The tasks may have been read only in outline.
            await reader.load_tasks([(checkpoint.id, reader.source.commit_ts)])
        transition = await read_pending(reader, MessageChannel(reader, channel_name), checkpoint)
        steps = StepBuilder(reader.keys.ns, channel_name).steps(transition)
        completed = [step for step in steps if step.status == "completed" and step.messages]
        return await self._all_with_subgraphs(completed, checkpoint, None)

    async def _all_with_subgraphs(
        self, steps: list[Step], parent: Checkpoint | None, limit: int | None
    ) -> list[Step]:
        start = parent.commit_ts if parent else 0
        return [await self._with_subgraphs(step, steps, start, limit) for step in steps]

    async def _with_subgraphs(
        self, step: Step, siblings: list[Step], start: int, limit: int | None
    ) -> Step:
        """Add the subgraphs of a step, each with the part that ran during this attempt."""
        if not self._subgraphs or step.path.count("|") >= _SUBGRAPH_DEPTH_MAX:
            return step
        stateful_paths = self._subgraphs.get((step.path, step.name), [])
        paths = self._subgraphs.get((step.path, step.task_id), []) + stateful_paths
        attempts = [
            other.commit_ts for other in siblings if other.is_task and other.task_id == step.task_id
        ]
        if step.status == "pending":
            paths += await self._running_subgraphs(step, siblings)
        subgraphs = []
        for path in paths:
            # Only a subgraph that keeps its state between calls has steps of other tasks.
            since = start if path in stateful_paths else 0
            is_last = step.commit_ts == max(attempts, default=step.commit_ts)
            is_current = step.status == "pending" or (is_last and not since)
            at = self._source.commit_ts if is_current else step.commit_ts
            try:
                subgraph = await self._subgraph(path, limit, since, at)
            except TrimmedError:
                continue  # Retention removed this call's state, which must not hide the thread.
            previous = max((ts for ts in attempts if ts < step.commit_ts), default=0)
            steps = tuple(inner for inner in subgraph.steps if inner.commit_ts > previous)
            steps = _finished(steps) if step.status == "completed" else steps
            subgraphs += [replace(subgraph, steps=steps)] if steps else []
        return replace(step, subgraphs=tuple(subgraphs)) if subgraphs else step

    async def _subgraph(self, path: str, limit: int | None, since: int, at: int) -> Conversation:
        """Read what a subgraph did between two commits."""
        source = replace(self._source, commit_ts=at)
        nested = _ThreadReader(
            source,
            self._subgraphs,
            self._outer,
            for_history=self._for_history,
            for_display=self._for_display,
        )
        return await nested.read(path, limit, None, since)

    async def _running_subgraphs(self, step: Step, siblings: list[Step]) -> list[str]:
        """Return the subgraphs of a running task. Its id is stored only in their paths."""
        pending_steps = [
            other for other in siblings if (other.name, other.status) == (step.name, "pending")
        ]
        if step is not pending_steps[0]:
            return []
        finished_task_ids = {other.task_id for other in siblings}
        prefix = f"{step.path}|{step.name}:".removeprefix("|")
        paths = [
            path
            for (outer, task_id), paths in self._subgraphs.items()
            for path in paths
            if outer == step.path and task_id not in finished_task_ids and path.startswith(prefix)
        ]
        keys = [GraphKeys(self._source.agent_id, path).newest for path in paths]
        rows = await self._source.get([self._source.key(key) for key in keys])
        return [
            path
            for path, row in zip(paths, rows, strict=True)
            if not isinstance(row, Placeholder) and row.commit_ts > step.commit_ts
        ]


class _ThreadOutliner(_ThreadReader):
    """Reads the graphs of one thread with abridged steps. Subgraphs are read whole."""

    def __init__(
        self, source: Source, subgraphs: _Subgraphs, outer: Source, cache: ThreadCache
    ) -> None:
        super().__init__(source, subgraphs, outer)
        self._cache = cache

    async def read(
        self,
        path: str,
        limit: int | None,
        before: str | None,
        since: int = 0,
        *,
        with_abandoned: bool = False,
    ) -> Conversation:
        """Read the turns that end at the checkpoint `before`, with only commits after `since`."""
        source, reader = self._source, self._reader(path)
        conversation = Conversation("langgraph", source.agent_id, path, source.commit_ts)
        chain, earlier = await reader.whole_turns(limit, before, since)
        edges: list[Edge] = list(pairwise(chain))
        if chain and earlier is None:
            edges, _ = _page(chain, None, since)
        if not edges:
            return conversation
        last = next((child for _, child in reversed(edges) if not child.loss), chain[-1])
        name = await message_channel(reader, last)
        current = await self._decode(reader, name, edges, None, with_pending=not before)
        abandoned: list[AbandonedBranch] = []
        if with_abandoned:
            abandoned = await self._abandoned(reader, name, current, is_latest_page=not before)
        return replace(
            conversation, steps=tuple(current.steps), earlier=earlier, abandoned=tuple(abandoned)
        )

    def _reader(self, path: str) -> OutlineReader:
        return OutlineReader(self._source, path, self._outer, self._cache)

    async def _decode(
        self,
        reader: GraphReader,
        channel_name: str,
        edges: Sequence[Edge],
        limit: int | None,
        *,
        with_pending: bool,
    ) -> _Branch:
        outliner, branch = self._reader(reader.keys.ns), _Branch(edges)
        steps_by_edge = await outliner.steps(channel_name, edges)
        for (parent, child), steps in zip(edges, steps_by_edge, strict=True):
            branch.steps += await self._all_with_subgraphs(steps, parent, None)
            if branch.steps:
                branch.last_step_ids[child.id] = branch.steps[-1].id
        _, last = edges[-1]
        if with_pending and not last.loss:
            pending = await outliner.pending_steps(last)
            branch.steps += await self._all_with_subgraphs(pending, last, None)
        return branch

    async def _discarded_steps(
        self, reader: GraphReader, channel_name: str, checkpoint: Checkpoint
    ) -> list[Step]:
        if not checkpoint.may_start_tasks:
            return []
        steps = await self._reader(reader.keys.ns).pending_steps(checkpoint)
        completed = [step for step in steps if step.status == "completed" and step.messages]
        return await self._all_with_subgraphs(completed, checkpoint, None)

    async def _subgraph(self, path: str, limit: int | None, since: int, at: int) -> Conversation:
        source = replace(self._source, commit_ts=at)
        call = outermost_call(GraphKeys(source.agent_id, path).segment)
        known = self._cache.subgraphs.setdefault(call, {})
        # A subgraph's latest outline stays valid until one of its keys is written.
        key = path, since, 0 if at == self._outer.commit_ts else at
        if key not in known:
            nested = _ThreadOutliner(source, self._subgraphs, self._outer, self._cache)
            try:
                known[key] = await nested.read(path, None, None, since)
            except TrimmedError:
                lost = Step(f"{path}/{at}/earlier", at, EARLIER, path=path)
                known[key] = Conversation("langgraph", source.agent_id, path, at, steps=(lost,))
        return known[key]


def _own_steps(steps: Sequence[Step], shown: Mapping[str, Step], *, suffix: str) -> list[Step]:
    """Return the steps of an abandoned branch, without those that another branch shows too."""
    own = []
    for step in steps:
        is_inherited = step.name == EARLIER
        never_ran = step.status == "pending" and not (step.messages or step.subgraphs)
        if is_inherited or never_ran:
            continue
        # Two branches share the tasks of the checkpoint at which they part. Older releases of
        # LangGraph even rerun a task under its id, so that one id has two different answers.
        if step.id in shown:
            if step.messages == shown[step.id].messages:
                continue
            step_id = f"{step.id}/{suffix}"
            messages = tuple(replace(message, step_id=step_id) for message in step.messages)
            step = replace(step, id=step_id, messages=messages)
        own.append(step)
    return own


def _with_stored_outcome(edges: Sequence[Edge], channel_name: str) -> list[Checkpoint]:
    """Return the checkpoints whose nodes' messages can be read from the next one's state.

    A `fork`, with which a regeneration begins, runs nodes too. It uses no result of its parent.
    """
    parents = []
    for parent, child in edges:
        if parent is None or START in parent.stored_channels:
            continue
        runs_nodes = parent.source in ("loop", "fork") and child.source in ("loop", "fork")
        if runs_nodes and not (parent.rebuilds(channel_name) or child.rebuilds(channel_name)):
            parents.append(parent)
    return parents


def _only_stores_input(edge: Edge) -> bool:
    """Return whether a checkpoint does nothing but receive an input, or copy it to the state."""
    parent, child = edge
    if child.source == "input":
        return True
    if parent is None or (parent.source, child.source) != ("input", "loop"):
        return False
    # An `@entrypoint` runs in that step, and with `durability="exit"` it stands for several.
    return PREVIOUS not in child.versions and child.step == parent.step + 1


def _with_discarded_results(edges: Sequence[Edge]) -> list[Checkpoint]:
    """Return the checkpoints whose tasks' results, if there are any, no child has applied.

    A new input starts from the last checkpoint, and drops the results that were stored since. For
    example, one node answers while a parallel one waits for approval, and the user asks again.
    """
    parents = {parent.id: parent for parent, _ in edges if parent and not parent.loss}
    for parent, child in edges:
        if parent and child.source not in ("input", "fork"):
            parents.pop(parent.id, None)
    return list(parents.values())


def _subgraphs_of(paths: list[str]) -> _Subgraphs:
    subgraphs: _Subgraphs = {}
    for path in filter(None, paths):
        # A path ends in "node:task" or "node". Further subgraphs of a task have a suffix "|1".
        parts = path.split("|")
        *outer, task = parts[:-1] if parts[-1].isdigit() and len(parts) > 1 else parts
        subgraphs.setdefault(("|".join(outer), task.rpartition(":")[2]), []).append(path)
    return subgraphs


async def _subgraph_paths(source: Source, steps_by_transition: list[list[Step]]) -> list[str]:
    """Return the paths of the subgraphs that some steps of the main graph ran, at any depth."""
    prefixes = set()
    stateful_keys = set()
    for steps in steps_by_transition:
        for step in steps:
            if step.is_task and step.name != INPUT:
                prefixes.add(NEWEST + quoted(f"{step.name}:{step.task_id}"))
                # A subgraph that keeps its state between calls is named after the node alone.
                stateful_keys.add(NEWEST + quoted(step.name))
                prefixes.add(NEWEST + quoted(f"{step.name}|"))
    rows = await source.records([source.key(key) for key in sorted(stateful_keys)])
    for found in await source.scan([source.prefix(prefix) for prefix in sorted(prefixes)]):
        if not isinstance(found, Placeholder):
            rows += found
    return [await _path_of(source, row.key.removeprefix(NEWEST)) for row in rows if row.exists]


async def _deletion_of(source: Source, key: str) -> KeyVersion | None:
    """Return a key's last version, if that is a deletion."""
    versions = source.client.history(
        source.agent_id, key, end_ts=source.commit_ts, reverse=True, limit=1, preview_bytes=0
    )
    for last in [version async for version in versions]:
        if not (last.exists or last.erased or last.trimmed):
            return last
    return None


async def _path_of(source: Source, segment: str) -> str:
    """Return the checkpoint namespace of a key segment. If it is shortened, read the full name."""
    if is_shortened(segment):
        checkpoints = GraphKeys(source.agent_id, segment).checkpoints
        (rows,) = await source.read(source.prefix(checkpoints, limit=1, reverse=True))
        match rows and rows[0].value:
            case {"names": [_, str(path)]}:
                return path
    return name_or_segment(segment)


def _page(chain: list[Checkpoint], limit: int | None, since: int) -> tuple[list[Edge], str | None]:
    """Return the transitions of a page, and the checkpoint that ends the previous page."""
    edges: list[Edge] = [(None, chain[0])] if len(chain) == 1 or not chain[0].loss else []
    edges += pairwise(chain)
    if since:
        edges = [edge for edge in edges if edge[1].commit_ts > since]
    if limit is None or len(edges) <= limit:
        return edges, None
    edges = edges[-limit:]
    # Begin with a whole run if possible.
    first = next((index for index, edge in enumerate(edges) if edge[1].source == "input"), 0)
    parent = edges[first][0]
    return edges[first:], parent.id if parent else None


async def _opening(reader: GraphReader, checkpoint: Checkpoint) -> list[Message]:
    channels = {*checkpoint.versions, *checkpoint.stored_channels}
    if checkpoint.loss or not any(map(checkpoint.is_state, channels)):
        return []
    return await MessageChannel(reader, await message_channel(reader, checkpoint)).opening(
        checkpoint
    )


async def _input_as_messages(reader: GraphReader, checkpoint: Checkpoint) -> list[Message]:
    """Return the messages in the input of a run, or else a title for it as the user's message."""
    (value,) = await reader.values([(checkpoint, START)])
    messages, rest = split_input(value)
    if any(message.role == "user" for message in messages):
        return messages
    return _as_title(rest)


def _as_title(value: Any) -> list[Message]:
    title = title_of_input(value)
    return [Message("user", title)] if title else []


async def _omitted_user_names(
    source: Source, thread: Thread, metadata: Mapping[str, Any]
) -> list[str]:
    """Return the names under which earlier runs' configs had a user, and the latest has none."""
    names = [name for name in user_metadata() if name in thread.metadata and name not in metadata]
    if state_user_name() in names:
        reply = source.client.get_attributes(source.agent_id, at=source.commit_ts)
        comes_from_state = USER_FIELD in await reply
        if comes_from_state:
            names.remove(state_user_name())
    return names


def _finished(steps: Sequence[Step]) -> tuple[Step, ...]:
    """Return the steps of a subgraph whose caller has completed.

    A task that returns a `Command` to the parent graph, as a handoff does, stores no result.
    """
    return tuple(
        replace(
            step,
            status="completed",
            subgraphs=tuple(
                replace(subgraph, steps=_finished(subgraph.steps)) for subgraph in step.subgraphs
            ),
        )
        if step.status == "pending"
        else step
        for step in steps
        if step.status != "pending" or step.subgraphs
    )


async def _steps_by_commit(
    reader: GraphReader, checkpoints: dict[int, str], writes: dict[int, str]
) -> dict[int, list[Step]]:
    """Decode the commits of one graph, given the checkpoint or task results that each wrote."""
    now = reader.source.commit_ts
    children = await reader.checkpoints(
        [(checkpoint_id, at) for at, checkpoint_id in checkpoints.items()]
    )
    # A commit that deleted a checkpoint has no steps.
    by_commit = {
        at: replace(child, commit_ts=at)
        for at, child in zip(checkpoints, children, strict=True)
        if child.commit_ts == at or (child.loss and child.loss.reason == "erased")
    }
    references = [(child.parent_id, at) for at, child in by_commit.items() if child.parent_id]
    parents = {parent.id: parent for parent in await reader.checkpoints(references)}
    # A task's result can be committed before its checkpoint, or after the next one.
    task_checkpoints = await reader.checkpoints(
        [(checkpoint_id, now) for checkpoint_id in writes.values()]
    )
    references += [(checkpoint_id, at) for at, checkpoint_id in writes.items()]
    await reader.load_tasks(
        [
            *references,
            *{checkpoint_id: (checkpoint_id, now) for checkpoint_id, _ in references}.values(),
        ]
    )
    candidates = [item for item in (*by_commit.values(), *task_checkpoints) if not item.loss]
    channel_name = await message_channel(reader, candidates[-1]) if candidates else MESSAGES
    edges = [(parents.get(child.parent_id or ""), child) for child in by_commit.values()]
    channel = MessageChannel(reader, channel_name)
    transitions = await read_transitions(reader, channel, edges)
    steps = {
        at: [
            step
            for step in StepBuilder(reader.keys.ns, channel_name).steps(transition)
            if step.status == "completed"
        ]
        for at, transition in zip(by_commit, transitions, strict=True)
    }
    steps_by_task_commit = {
        step.commit_ts: _with_input(group, [step]) for group in steps.values() for step in group
    }
    for at, checkpoint in zip(writes, task_checkpoints, strict=True):
        if at in by_commit:
            continue  # The results were committed with the checkpoint that applied them.
        steps[at] = steps_by_task_commit.get(at, [])
        if not steps[at]:
            pending = await read_pending(reader, channel, checkpoint)
            # Writes outside any node, as by `update_state`, are shown with the next checkpoint.
            group = StepBuilder(reader.keys.ns, channel_name).steps(pending)
            recorded = [
                step
                for step in group
                if step.commit_ts == at
                and step.status != "pending"
                and (step.name or step.status != "completed")
            ]
            steps[at] = _with_input(group, recorded)
    return steps


def _with_input(group: list[Step], steps: list[Step]) -> list[Step]:
    """Put the input of an `@entrypoint` before its results: its own commit does not show it."""
    inputs = [step for step in group if is_separate_input(step) and step not in steps]
    return inputs + steps if steps else []
