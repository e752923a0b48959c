"""Decodes the steps of a graph for an outline, without rebuilding its state.

The full decoder compares the messages of each checkpoint with those of its parent. An outline only
needs to know what each step did, and the stored result of its task nearly always says that. So it
scans two ranges of keys, the checkpoints and the results, and reads no channel.

Where the results do not tell, that one transition goes to the full decoder: after `update_state`,
with `durability="exit"`, after pruning, and if a result may repeat earlier responses, as a
summary does. Either way `StepBuilder` makes the steps, so they have the ids and the runs of `read`.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from statehouse.conversations._decoding.abridging import (
    CHANGED_FILES,
    MERGED_STEPS,
    abridged_message,
    abridged_step,
)
from statehouse.conversations._decoding.source import Rows, Source
from statehouse.conversations._files import files_in
from statehouse.conversations._formats.content import as_dict
from statehouse.conversations.model import (
    INPUT,
    Conversation,
    Interrupt,
    Message,
    Placeholder,
    ResumePoint,
    Status,
    Step,
)
from statehouse.integrations.langgraph._decoder.changes import Edge, MessageChannel
from statehouse.integrations.langgraph._decoder.functional import PREVIOUS
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader, Task
from statehouse.integrations.langgraph._decoder.serialization import message_of
from statehouse.integrations.langgraph._decoder.steps import (
    StepBuilder,
    Transition,
    has_work,
    read_pending,
    read_tasks,
    read_transitions,
)
from statehouse.integrations.langgraph._decoder.titles import title_of_input
from statehouse.integrations.langgraph._format.layout import CHECKPOINTS, SENDS, START, WRITES

_BATCH_SIZE: Final = 64
"""How many results are read at once. Each may have a screenshot."""
_SCAN_SIZE: Final = 500
_RECENT_CHECKPOINTS: Final = 16


class _Decoded(NamedTuple):
    """The abridged steps that led to a checkpoint, and whether the next step starts a run."""

    steps: list[Step]
    next_starts_run: bool


@dataclass(slots=True)
class _GraphCache:
    """What is known of one graph. Each dict is keyed by the id of a checkpoint."""

    checkpoints: dict[str, Checkpoint] = field(default_factory=dict)
    decoded: dict[str, _Decoded] = field(default_factory=dict)
    sends: dict[str, list[Any]] = field(default_factory=dict)
    """A checkpoint's `Send`s without their arguments, from the results that led to it."""
    ids: set[str] = field(default_factory=set)
    has_all_ids: bool = False
    channel: str = ""
    """The message channel that `decoded` is based on."""


@dataclass(slots=True)
class ThreadCache:
    """What the outlines of one thread have read, so that the next reads only what is new."""

    graphs: dict[str, _GraphCache] = field(default_factory=lambda: defaultdict(_GraphCache))
    """By the graph's segment in keys."""
    subgraphs: dict[str, dict[tuple[str, int, int], Conversation]] = field(default_factory=dict)
    """The outlines of subgraphs, by `outermost_call` and then by path and range of commits."""

    def note_change(self, key: str, *, is_deleted: bool) -> None:
        """Forget what a change of a key makes outdated."""
        if not key.startswith((CHECKPOINTS, WRITES)) or key.count("/") < 3:
            return
        if is_deleted:
            self.graphs.clear()
            self.subgraphs.clear()
            return
        segment, name = key.split("/")[2:4]
        graph, checkpoint_id = self.graphs[segment], unquote(name)
        self.subgraphs.pop(outermost_call(segment), None)
        if key.startswith(CHECKPOINTS):
            graph.ids.add(checkpoint_id)
            graph.checkpoints.pop(checkpoint_id, None)
        # A result can be committed after the checkpoint that applies it.
        for later_id in [other for other in graph.decoded if other >= checkpoint_id]:
            del graph.decoded[later_id]
            graph.sends.pop(later_id, None)


def outermost_call(segment: str) -> str:
    """Return what a subgraph's segment has in common with those around it and inside it."""
    return segment.partition("|")[0]


class OutlineReader(GraphReader):
    """Reads one graph for an outline. Checkpoints and steps go to a cache that outlives it."""

    def __init__(self, source: Source, path: str, outer: Source, cache: ThreadCache) -> None:
        super().__init__(source, path, outer)
        self._cache = cache.graphs[self.keys.segment]
        self._checkpoints = self._cache.checkpoints

    async def whole_turns(
        self, limit: int | None, before: str | None, since: int
    ) -> tuple[list[Checkpoint], str | None]:
        """Return a page's checkpoints, oldest first, and the cursor of the previous page."""
        if limit is None and not (self.keys.ns or self._cache.has_all_ids):
            await self._scan_checkpoints()
        if before:
            (head,) = await self.checkpoints([(before, self.source.commit_ts)])
        elif latest := await self.latest((limit or 0) + _RECENT_CHECKPOINTS):
            head = latest
        else:
            return [], None
        count = (limit or 0) + _RECENT_CHECKPOINTS
        while limit is not None:
            chain = await self.ancestry(head, count)
            for index in range(len(chain) - limit, 0, -1):
                parent, child = chain[index - 1], chain[index]
                # The tasks at which a turn stopped are decoded with the next one's input
                # checkpoint, so that stays on their page.
                start = index if child.source == "input" and parent.may_start_tasks else index - 1
                if _starts_turn(parent, child) and start < len(chain) - 1:
                    return chain[start:], chain[start].id
            if len(chain) < count:
                break
            count *= 4
        return await self.ancestry(head, None, since), None

    async def _scan_checkpoints(self) -> None:
        """Read the checkpoints of all branches, which saves listing their ids afterwards."""
        after = ""
        while not self._cache.has_all_ids:
            query = self.source.prefix(self.keys.checkpoints, limit=_SCAN_SIZE, after=after)
            (rows,) = await self.source.read(query)
            self._cache_checkpoints(rows)
            self._cache.ids.update(self._id_of(row.key) for row in rows)
            self._cache.has_all_ids = len(rows) < _SCAN_SIZE
            after = rows[-1].key if rows else ""

    async def checkpoint_ids(
        self, *, after: str, before: str | None, expected_count: int
    ) -> list[str]:
        """Return the ids of all branches between two ids, newest first."""
        cache = self._cache
        if not cache.has_all_ids:
            listed = await super().checkpoint_ids(
                after=after, before=before, expected_count=expected_count
            )
            cache.ids.update(listed)
            cache.has_all_ids = not after and before is None
        ids = [name for name in cache.ids if name > after and (before is None or name < before)]
        return sorted(ids, reverse=True)

    async def steps(self, channel: str, edges: Sequence[Edge]) -> list[list[Step]]:
        """Return the abridged steps between each checkpoint and its parent."""
        cache = self._cache
        if cache.channel != channel:
            cache.channel, cache.decoded = channel, {}
        missing = [edge for edge in edges if edge[1].id not in cache.decoded]
        child_counts = Counter(
            item.parent_id for item in self._checkpoints.values() if item.source == "loop"
        )
        for start in range(0, len(missing), _BATCH_SIZE):
            await self._decode(missing[start : start + _BATCH_SIZE], child_counts)
            for values in (self._tasks, self._chunks, self._chunk_previews):
                values.clear()
        return [cache.decoded[child.id].steps for _, child in edges]

    async def pending_steps(self, checkpoint: Checkpoint) -> list[Step]:
        """Return the abridged steps that followed the last checkpoint of `steps`."""
        channel = MessageChannel(self, self._cache.channel)
        transition = await read_pending(self, channel, checkpoint)
        return self._builder(checkpoint).from_state(transition).steps

    async def _decode(self, edges: Sequence[Edge], child_counts: Counter[str | None]) -> None:
        parents = [parent for parent, _ in edges if parent and not parent.loss]
        await self._scan_tasks(parents)
        checkpoints = {item.id: item for edge in edges for item in edge if item}
        await self.load_next_nodes(list(checkpoints.values()))
        plain: dict[str, Transition] = {}
        for parent, child in edges:
            # If a checkpoint's tasks ran twice, only their first results are stored.
            ran_once = parent is not None and child_counts[parent.id] == 1
            if parent and ran_once and (transition := await self._plain_transition(parent, child)):
                plain[child.id] = transition
        others = [edge for edge in edges if edge[1].id not in plain]
        channel = MessageChannel(self, self._cache.channel)
        compared = iter(await read_transitions(self, channel, others))
        for parent, child in edges:
            builder = self._builder(parent)
            if child.id in plain:
                self._cache.decoded[child.id] = builder.from_results(plain[child.id])
            else:
                self._cache.decoded[child.id] = builder.from_state(next(compared))

    def _builder(self, parent: Checkpoint | None) -> "_AbridgedStepBuilder":
        previous = self._cache.decoded.get(parent.id) if parent else None
        starts_run = previous is not None and previous.next_starts_run
        return _AbridgedStepBuilder(self.keys.ns, self._cache.channel, starts_run=starts_run)

    async def _scan_tasks(self, checkpoints: Sequence[Checkpoint]) -> None:
        """Read the tasks of consecutive checkpoints as one range, which is cheaper than many."""
        ids = {self.keys.writes(item.id): item.id for item in checkpoints}
        if not ids:
            return
        page: dict[str, Any] = {"after": min(ids), "limit": len(ids) + len(ids) // 8 + 1}
        (rows,) = await self.source.scan([self.source.prefix(self.keys.all_writes, **page)])
        if not isinstance(rows, Placeholder):
            by_prefix: dict[str, Rows] = defaultdict(list)
            for row in rows:
                by_prefix[row.key.rsplit("/", 2)[0] + "/"].append(row)
            cut_at = max(by_prefix) if len(rows) == page["limit"] else None
            for prefix, checkpoint_id in ids.items():
                if cut_at is None or prefix < cut_at:
                    await self._cache_tasks(checkpoint_id, by_prefix[prefix])
        await self.tasks(checkpoints)  # Those that parallel tasks pushed out of the range.

    async def _plain_transition(self, parent: Checkpoint, child: Checkpoint) -> Transition | None:
        """Return a transition without its change, or None unless its results show all of that."""
        if parent.loss or child.source != "loop" or PREVIOUS in child.versions:
            return None
        transition = await read_tasks(self, parent, self._cache.sends.get(parent.id))
        transition.child = child
        if not transition.has_all_results or transition.is_functional:
            return None
        sends = [send for task in transition.tasks for send in task.values(SENDS)]
        self._cache.sends[child.id] = [{"node": as_dict(send).get("node")} for send in sends]
        is_input = START in parent.next_nodes
        if not is_input and any(map(self._may_repeat_responses, transition.tasks)):
            return None
        if not sends and not await has_work(self, parent, child):
            transition.ends_run = None if child.has_node_channels else True
        return transition

    def _may_repeat_responses(self, task: Task) -> bool:
        """A model's node writes one message. A summary or a subgraph writes old ones again."""
        items = task.messages(self._cache.channel)
        return len(items) > 1 and any(as_dict(item).get("usage_metadata") for item in items)


def _starts_turn(parent: Checkpoint, child: Checkpoint) -> bool:
    """With `durability="exit"`, an input has no checkpoint of its own."""
    if child.source == "input":
        return True
    took_input = child.versions.get(START) != parent.versions.get(START)
    return took_input and START not in parent.stored_channels


class _AbridgedStepBuilder(StepBuilder):
    """Builds the abridged steps of one transition."""

    def __init__(self, path: str, channel: str, *, starts_run: bool) -> None:
        super().__init__(path, channel)
        self._starts_run = starts_run

    def from_results(self, transition: Transition) -> _Decoded:
        """Give each step the messages that its task wrote."""
        tasks = {(task.id, task.commit_ts): task for task in transition.tasks}
        steps, abridged = self._task_steps(transition), []
        for step in steps:
            items = tasks[step.task_id, step.commit_ts].messages(self._channel)
            messages = [abridged_message(message_of(item)) for item in items]
            abridged.append(
                replace(
                    step,
                    messages=(*messages, *_title(step, messages)),
                    updates=_changed_files(step),
                    interrupts=(),
                    answers=(),
                    ends_run=transition.ends_run if step is steps[-1] else False,
                )
            )
        return _Decoded(abridged, self._starts_run)

    def from_state(self, transition: Transition) -> _Decoded:
        """Abridge the steps of the full decoder."""
        parent, child, abridged = transition.parent, transition.child, []
        for step in self.steps(transition):
            updates = _changed_files(step)
            if child and step.id == child.id and child.source == "loop":
                updates[MERGED_STEPS] = _supersteps_between(parent, child)
            short = abridged_step(step)
            messages = (*short.messages, *_title(step, step.messages))
            abridged.append(replace(short, messages=messages, updates=updates))
        return _Decoded(abridged, self._starts_run)

    def _resume_point(
        self,
        commit_ts: int,
        checkpoint: Checkpoint,
        status: Status = "completed",
        *,
        reruns: bool = False,
        questions: Sequence[Interrupt] = (),
    ) -> ResumePoint:
        return ResumePoint(commit_ts, checkpoint.id)


def _supersteps_between(parent: Checkpoint | None, child: Checkpoint) -> int:
    """Count the supersteps that ran nodes. Receiving an input takes a number too, at first -1."""
    if parent is None:
        return max(child.step + 1, 1)
    if parent.loss:
        return 1
    return max(child.step - parent.step - _starts_turn(parent, child), 1)


def _title(step: Step, messages: Sequence[Message]) -> list[Message]:
    """Return a message that stands for an input which has none."""
    title = title_of_input(dict(step.updates)) if step.name == INPUT and not messages else ""
    return [abridged_message(Message("user", title))] if title else []


def _changed_files(step: Step) -> dict[str, Any]:
    paths = tuple(files_in(step.updates))
    return {CHANGED_FILES: paths} if paths and step.name != INPUT else {}
