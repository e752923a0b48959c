"""Finds the steps that brought the words into a thread, and those that took them out of its state.

A step knows which messages it removed. Of any other field, it has only what it wrote, and the
application's reducer decides whether that replaces the old value or is added to it. So a field is
said to have lost the words only if its stored value after the step lacks them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from statehouse.conversations._attribution.causes import text_of_version
from statehouse.conversations.model import INPUT, Placeholder, Step
from statehouse.integrations.langgraph._decoder.functional import RETURN
from statehouse.integrations.langgraph._decoder.graph import GraphReader
from statehouse.integrations.langgraph._decoder.state import read_state
from statehouse.integrations.langgraph._format.layout import SENDS
from statehouse.integrations.langgraph._words.matching import (
    Matcher,
    best_of,
    unreadable_parts,
)
from statehouse.integrations.langgraph._words.memories import EarlierVersions, Reading
from statehouse.integrations.langgraph._words.model import Finding, Kind, Passage, node_of
from statehouse.integrations.langgraph._words.steps import ThreadSteps, is_whole_run
from statehouse.memories.store_layout import memory_name
from statehouse.models.events import Read


@dataclass(slots=True)
class _Holders:
    """The parts of one graph's state that have the words.

    Attributes:
        messages: How many messages have them, by the passage.
        fields: The passage that was last written to each field, by the field's name.
        files: The passage of each of a deep agent's files, by its place.
        produced: The first passage that one of the graph's own nodes wrote.
    """

    messages: Counter[Passage] = field(default_factory=Counter)
    fields: dict[str, Passage] = field(default_factory=dict)
    files: dict[str, Passage] = field(default_factory=dict)
    produced: Passage | None = None

    def __bool__(self) -> bool:
        """Return whether any part has the words now."""
        return bool(self.messages or self.fields or self.files)


class StateFollower:
    """Follows the words through the state. Call `prepare`, and then the others step by step.

    Attributes:
        unread_fields: The fields that had the words, and whose later value cannot be read.
        unread_memories: The versions of memories that were read, and cannot be read now.
        earlier_versions: The search of the versions that no step read.
        readings: The reads of each memory, oldest first.
    """

    def __init__(self, thread: ThreadSteps, matcher: Matcher) -> None:
        self.unread_fields: set[str] = set()
        self.unread_memories: set[tuple[str, str, str, int]] = set()
        self.earlier_versions = EarlierVersions(thread.source.client, matcher)
        self.readings: dict[tuple[str, str, str], list[Reading]] = defaultdict(list)
        self._thread = thread
        self._matcher = matcher
        self._graphs: dict[str, _Holders] = defaultdict(_Holders)
        self._readers: dict[str, GraphReader] = {}
        self._emptied_fields: dict[str, list[str]] = defaultdict(list)
        """By a step's id, the fields that lost the words in it."""
        self._memories: dict[tuple[str, str, str, int], Passage | None] = {}
        self._memories_with_words: dict[tuple[str, str, str], tuple[Read, Passage]] = {}
        """For each memory that had the words when it was last read, that read."""
        self._steps_by_commit: dict[int, list[Step]] = defaultdict(list)
        self._was_seen = False

    async def prepare(self) -> None:
        """Find the steps in which a field lost the words."""
        # For a field of a graph: a step that wrote the words, and the later writes without them.
        writers: dict[tuple[str, str], list[Step]] = {}
        for step in self._thread.steps:
            if step.status != "pending":
                self._steps_by_commit[step.commit_ts].append(step)
            if step.status != "completed":
                continue
            for name, passage in self._matcher.in_fields(step).items():
                if passage:
                    await self._find_removal(name, writers.get((step.path, name), []))
                    writers[step.path, name] = [step]
                elif (step.path, name) in writers:
                    writers[step.path, name].append(step)
        for (_, name), steps in writers.items():
            await self._find_removal(name, steps)

    async def _find_removal(self, name: str, writers: Sequence[Step]) -> None:
        """Note the first of a field's writers after which it lacks the words, if there is one.

        `writers[0]` wrote the words, and the others wrote something else. So once the field has
        lost the words it stays without them, and a binary search finds the step. If the last
        value still has them, as with a list that only grows, no other value is read.
        """
        if len(writers) < 2 or await self._field_has_words(writers[-1], name) is not False:
            return
        low, high = 0, len(writers) - 1
        while low < high:
            middle = (low + high) // 2
            if await self._field_has_words(writers[middle], name) is False:
                high = middle
            else:
                low = middle + 1
        self._emptied_fields[writers[low].id].append(name)

    async def _field_has_words(self, step: Step, name: str) -> bool | None:
        """Search a field as it was stored after a step. None if it has no value that is known."""
        if step.resume is None:
            return None
        reader = self._reader(step.path)
        (checkpoint,) = await reader.checkpoints(
            [(step.resume.checkpoint_id, reader.source.commit_ts)]
        )
        state = await read_state(reader, checkpoint, [name])
        if checkpoint.loss or isinstance(state.get(name), Placeholder):
            self.unread_fields.add(name)
            return None
        if name not in state:  # For example, the output of a `@task` is no part of the state.
            return None
        return self._matcher.in_value(name, state[name]) is not None

    def _reader(self, path: str) -> GraphReader:
        if path not in self._readers:
            self._readers[path] = GraphReader(self._thread.source, path)
        return self._readers[path]

    async def reads_of(self, step: Step) -> list[Finding]:
        """Report the memories that a step read, if they brought the words or had lost them."""
        # Reads belong to a commit, which parallel tasks can share. The first of those reports them.
        sharing = self._steps_by_commit[step.commit_ts]
        if not sharing or step is not sharing[0]:
            return []
        # The commit of a subgraph's caller repeats the reads of the subgraph's steps.
        reads = dict.fromkeys(self._memories_read(step))
        for subgraph in step.subgraphs:
            for inner in subgraph.steps:
                for read in self._memories_read(inner):
                    reads.pop(read, None)
        passages = {read: await self._in_memory(read) for read in reads}
        readers = [other for other in sharing if other.name != INPUT] or sharing
        nodes = " or ".join(dict.fromkeys(map(node_of, readers)))
        findings = []
        passage = best_of(passages.values())
        if passage and not self._has_words(step.path):
            findings.append(Finding(self._sighting(), readers[0], nodes, passage))
        for read, lost in self._overwritten(passages):
            write = await self.earlier_versions.write_that_dropped(read)
            findings.append(Finding("overwritten", readers[0], nodes, lost, dropped_by=write))
        for read in reads:
            memory = read.namespace, read.agent_id, read.key
            if (*memory, read.version) not in self.unread_memories:
                self.readings[memory].append(Reading(read, readers[0], nodes))
        return findings

    def _overwritten(self, passages: Mapping[Read, Passage | None]) -> list[tuple[Read, Passage]]:
        """Note which memories have the words. Return those that lost them, with the old passage."""
        lost = []
        for read, passage in passages.items():
            memory = read.namespace, read.agent_id, read.key
            is_readable = (*memory, read.version) not in self.unread_memories
            if passage:
                self._memories_with_words[memory] = read, passage
            elif is_readable and memory in self._memories_with_words:
                earlier_read, earlier_passage = self._memories_with_words[memory]
                if read.version > earlier_read.version:
                    lost.append((read, earlier_passage))
                    del self._memories_with_words[memory]
        return lost

    def _memories_read(self, step: Step) -> list[Read]:
        commit = self._thread.commits.get(step.commit_ts)
        reads = commit.reads if commit else None
        return [read for read in reads or () if read.observed]

    async def _in_memory(self, read: Read) -> Passage | None:
        version = read.namespace, read.agent_id, read.key, read.version
        if read.version and version not in self._memories:
            client = self._thread.source.client.with_options(namespace=read.namespace)
            text = await text_of_version(client, read)
            self._memories[version] = None
            if not isinstance(text, Placeholder):
                place = f"memory {memory_name(read.agent_id, read.key)} v{read.version}"
                self._memories[version] = self._matcher.in_text(place, text)
            elif text != "<deleted>":
                self.unread_memories.add(version)
        return self._memories.get(version)

    async def changes_of(self, step: Step) -> list[Finding]:
        """Apply a step's result, and report whether it brought or removed the words."""
        findings = []
        passage = self._matcher.in_step(step)
        # A step that passes on what its subgraph had brings nothing new.
        ended = step.subgraphs if step.status == "completed" else ()
        returned = [self._end_call(subgraph.path) for subgraph in ended]
        if passage and not self._has_words(step.path) and not any(returned):
            findings.append(Finding(self._sighting(), step, node_of(step), passage))
        removed = self._apply(step)
        # A step that stands for a subgraph's whole run includes the input from its caller.
        may_be_input = step.name == INPUT or (is_whole_run(step) and any(self._callers(step.path)))
        if passage and not may_be_input and self._graphs[step.path].produced is None:
            self._graphs[step.path].produced = passage
        losses: list[tuple[Kind, Passage]] = [("removed", lost) for lost in removed]
        kept_inside = best_of(holders.produced for holders in returned if holders)
        if kept_inside and not passage and not unreadable_parts(step):
            losses.append(("not returned", kept_inside))
        for kind, lost in losses:
            findings.append(Finding(kind, step, node_of(step), lost, await self._places(step)))
        return findings

    def _end_call(self, path: str) -> _Holders:
        """Return what had the words at the end of a call of a subgraph."""
        holders = self._graphs.pop(path, _Holders())
        # The path of a subgraph that keeps its state between calls has no task's id.
        if ":" not in path:
            self._graphs[path] = replace(holders, produced=None)
        return holders

    def _apply(self, step: Step) -> list[Passage]:
        """Note what has the words after a step, and return the passages that it removed."""
        holders, matcher = self._graphs[step.path], self._matcher
        removed = []
        old = Counter(filter(None, map(matcher.in_message, step.removed)))
        new = Counter(filter(None, map(matcher.in_message, step.messages)))
        holders.messages = holders.messages - old + new
        # An edit, or a summary in the form of a message, may keep the words.
        if not new:
            removed.append(best_of(old))
        for place, passage in matcher.in_files(step).items():
            if passage:
                holders.files[place] = passage
            else:
                removed.append(holders.files.pop(place, None))
        for name, passage in matcher.in_fields(step).items():
            if name in self._emptied_fields.get(step.id, ()):
                removed.append(holders.fields.pop(name, None))
            elif passage:
                holders.fields[name] = passage
        return list(filter(None, removed))

    def _has_words(self, path: str) -> bool:
        """Return whether the state of a graph, or of one that called it, has the words."""
        return bool(self._graphs.get(path)) or any(self._callers(path))

    def _callers(self, path: str) -> list[_Holders]:
        """Return what has the words in each graph around a subgraph. The outermost has no path."""
        return [
            holders
            for other, holders in self._graphs.items()
            if other != path and (other == "" or path.startswith(f"{other}|"))
        ]

    async def _places(self, step: Step) -> tuple[str, ...]:
        """Name what has the words in the state of a step's graph, and in its callers' messages."""
        holders = self._graphs[step.path]
        places = [passage.place for passage in (*holders.messages, *holders.files.values())]
        for name, passage in holders.fields.items():
            if await self._field_has_words(step, name):
                places.append(passage.place)
        # A subgraph removes a message only from its own copy of the list.
        for caller in self._callers(step.path):
            places += [f"{passage.place} of an outer graph" for passage in caller.messages]
        return tuple(dict.fromkeys(places))

    def _sighting(self) -> Kind:
        was_seen, self._was_seen = self._was_seen, True
        return "seen again" if was_seen else "first seen"

    async def in_other_writes(self, step: Step) -> Passage | None:
        """Search what a step's updates leave out: its `Send`s, and a `@task`'s messages."""
        if step.resume is None:
            return None
        reader = self._reader(step.path)
        at = reader.source.commit_ts
        # The step resumes from the checkpoint that applied it, or else from the one before.
        checkpoints = await reader.checkpoints([(step.resume.checkpoint_id, at)])
        if parent_id := checkpoints[0].parent_id:
            checkpoints += await reader.checkpoints([(parent_id, at)])
        passages = []
        for tasks in await reader.tasks(checkpoints):
            for task in tasks:
                if task.id == step.task_id:
                    passages.append(self._matcher.in_value("Send", task.values(SENDS)))
                    passages.append(self._matcher.in_value("field output", task.values(RETURN)))
        return best_of(passages)
