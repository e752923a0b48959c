"""The interface of decoders, and the list of those that are installed.

Each integration stores its framework's data in its own layout of keys. Its decoder turns that data
into the types of `model`, so that the console, the CLI and tracing need not know any layout.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pkgutil import resolve_name
from typing import Any, Final, NamedTuple

from statehouse._shared.threads import wait_for_thread
from statehouse._values.names import NAMES
from statehouse.conversations._decoding.abridging import abridged_step
from statehouse.conversations._decoding.past_labels import labels_at_commits
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import LABELS, Labels, ThreadStatus
from statehouse.conversations.model import (
    Conversation,
    ConversationRun,
    Interrupt,
    Message,
    Step,
    Thread,
)
from statehouse.models.events import Metadata, ReplayEvent

_ENTRY_POINT_GROUP: Final = "statehouse.decoders"

_BUILT_IN: Final = {
    "langgraph": "statehouse.integrations.langgraph._decoder.thread:LangGraphDecoder",
    "chat": "statehouse.integrations.chat.decoder:ChatDecoder",
    "openai-agents": "statehouse.integrations.openai_agents.decoder:OpenAIAgentsDecoder",
    "google-adk": "statehouse.integrations.google_adk.decoder:GoogleAdkDecoder",
    "claude-agent-sdk": "statehouse.integrations.claude.decoder:ClaudeDecoder",
    "pydantic-ai": "statehouse.integrations.pydantic_ai.decoder:PydanticAIDecoder",
}
"""The classes by their `framework`, so that reading one thread imports only its own."""

_OUTLINE_PAGE_STEPS: Final = 40


RecordedCalls = dict[str, tuple[Message, ...]]
"""By a step's id, the reply to each of its model calls. One without `usage` cannot be counted."""


class StoredAnswer(NamedTuple):
    """An answer that a resumed run uses again, without asking."""

    question: Interrupt | None
    answer: Any


class Leftovers(NamedTuple):
    """What a fork has inherited of steps that came after its own.

    Attributes:
        keys: The keys to delete, in this order.
        check_parts: Gives those of the fork's `ResumePoint`, for the commit of the last deletion.
    """

    keys: list[str]
    check_parts: Callable[[int], tuple[str, str]]


@dataclass(slots=True)
class OutlineCache:
    """What a decoder keeps between the outlines of one agent. An erasure discards it.

    Attributes:
        content: Whatever the decoder stored here.
        changes: The keys that have changed since, each with whether it was deleted.
        calls: What `Decoder.add_recorded_calls` has read.
    """

    content: Any = None
    changes: list[tuple[str, bool]] = field(default_factory=list)
    calls: RecordedCalls = field(default_factory=dict)

    def take_changes(self) -> list[tuple[str, bool]]:
        """Return the changes, and forget them."""
        changes, self.changes = self.changes, []
        return changes


class Decoder(ABC):
    """Reads the data of one integration. Stored data is untrusted.

    Register a subclass as an entry point in the group `statehouse.decoders`. It is created once,
    without arguments, and must import without its framework.

    Attributes:
        framework: The value of `Conversation.framework`.
        hides_bookkeeping: Whether a replay leaves out the integration's commits that recorded no
            step. If this is false, a replay shows the keys that they wrote.
        turns_overlap: Whether the steps of concurrent turns interleave, so that only their
            `run_id` tells them apart.
        records_approvals: Whether its steps show which tool calls were approved and ran.
        marks_tool_errors: Whether a tool's result has succeeded unless it has `is_error`.
    """

    framework: str
    hides_bookkeeping: bool = True
    turns_overlap: bool = False
    records_approvals: bool = False
    marks_tool_errors: bool = False

    @abstractmethod
    def owns(self, agent_id: str, key: str) -> bool:
        """Return whether a key is the integration's, given that the integration wrote the agent."""

    @abstractmethod
    async def paths(self, source: Source) -> list[str]:
        """Return the path of each conversation in an agent; none if it has another layout."""

    @abstractmethod
    async def read(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Read one page of a conversation.

        Args:
            source: The agent and the commit to read.
            paths: The result of `paths` for that source.
            path: The conversation to read, which is one of `paths`.
            limit: About how many of the latest steps to read. None reads them all.
            before: `Conversation.earlier` of the following page, or None for the last page.
        """

    @abstractmethod
    async def steps(
        self, source: Source, commits: Mapping[int, Sequence[str]]
    ) -> dict[int, list[Step]]:
        """Return the steps that each commit recorded, given its keys. Both are by commit_ts."""

    async def read_with_abandoned(
        self, source: Source, paths: list[str], path: str, limit: int | None, before: str | None
    ) -> Conversation:
        """Like `read`, and fill in `abandoned`. Each abandoned step must be on exactly one page."""
        return await self.read(source, paths, path, limit, before)

    async def may_have_abandoned(self, source: Source, since: int) -> bool:
        """Return False if a quick check shows that no step since a commit_ts is abandoned."""
        return True

    async def keys_deleted_at(self, source: Source) -> int:
        """Return the commit that began to delete a thread without removing its agent, or 0."""
        return 0

    async def read_for_display(
        self, source: Source, paths: list[str], path: str, limit: int, before: str | None
    ) -> Conversation:
        """Like `read_with_abandoned`, for a page that is read again after each step of a run.

        It may show what each step wrote, without checking that against the whole state.
        """
        return await self.read_with_abandoned(source, paths, path, limit, before)

    async def read_history(
        self,
        source: Source,
        limit: int,
        before: str | None,
        *,
        with_abandoned: bool,
        with_subgraphs: bool,
    ) -> Conversation:
        """Read a page of the main conversation for `chat_history`, which uses only its steps.

        They must have every message that was added, and may lack removals from earlier turns.
        They must set `has_input` and `ends_run`. The cost should not depend on the conversation's
        length. Subgraphs are needed only `with_subgraphs`.
        """
        if with_abandoned:
            return await self.read_with_abandoned(source, [""], "", limit, before)
        return await self.read(source, [""], "", limit, before)

    async def state_after(self, source: Source, step: Step) -> Mapping[str, Any]:
        """Return `Conversation.state` as it was after a step."""
        applied_at = max(step.commit_ts, step.resume.commit_ts if step.resume else 0)
        source = replace(source, commit_ts=applied_at)
        paths = await self.paths(source)
        if step.path not in paths:
            return {}
        return (await self.read(source, paths, step.path, 1, None)).state

    async def outline(
        self,
        source: Source,
        paths: list[str],
        path: str,
        limit: int | None,
        before: str | None,
        cache: OutlineCache,
    ) -> Conversation:
        """Read a page for the console's totals and its picture of a run.

        The page begins with a whole turn, even if that exceeds `limit`. Its steps need only their
        usage, their errors and the start of their texts. By default they come from `read`.
        """
        changes = cache.take_changes()
        if any(is_deleted for _, is_deleted in changes) or not isinstance(cache.content, dict):
            cache.content = {}
        known: tuple[Step, ...] = cache.content.get(path, ())
        # A subagent in the background goes on after the step that it belongs to.
        subagent_paths = {subgraph.path for step in known for subgraph in step.subgraphs}
        if any(self.path_of(key) in subagent_paths for key, _ in changes):
            known = ()
        size = (limit or 0) + _OUTLINE_PAGE_STEPS
        while True:
            page = await self.read(source, paths, path, size, before)
            steps = tuple(map(abridged_step, page.steps))
            if page.earlier is None:
                break
            spare = range(1, len(steps) - limit + 1) if limit else ()
            if starts := [index for index in spare if _starts_task(steps[index])]:
                if cursor := await self.cursor_before(source, page, steps[starts[-1]]):
                    steps = steps[starts[-1] :]
                    page = replace(page, earlier=cursor)
                break
            # A page's first step lacks what `read` infers from the step before it.
            if not limit and len(steps) > 1 and steps[1] in known:
                steps = known[: known.index(steps[1])] + steps[1:]
                page = replace(page, earlier=None)
                break
            size *= 8
        if page.earlier is None and before is None:
            cache.content[path] = steps
        return replace(page, steps=steps, messages=(), state={})

    async def cursor_before(self, source: Source, page: Conversation, step: Step) -> str | None:
        """Return the `before` that reads what precedes one of a page's steps, if there is one."""
        return step.id if page.earlier == page.steps[0].id else None

    def path_of(self, key: str) -> str | None:
        """Return the conversation of which a key holds an item, or None if that is not known."""
        return None

    async def unshown_state(self, source: Source, path: str) -> Mapping[str, Sequence[Any]]:
        """Return, by name, the values that the framework would load but `read` leaves out."""
        return {}

    async def initial_state(self, source: Source) -> Mapping[str, Any]:
        """Return the state that a thread was created with, if no step shows it. It is searched."""
        return {}

    async def stored_messages(self, source: Source) -> Sequence[Message] | None:
        """Return the main conversation's latest messages, if they are stored as one value.

        An export then reads no step. Return None if anything remains to be applied to that value.
        """
        return None

    async def assumes_reducer(self, source: Source, path: str) -> bool:
        """Return whether the latest messages that `read` returns rest on an assumption.

        They do if only updates are stored, which a function of the application (a reducer)
        combines. A decoder cannot run that function, so it assumes the framework's usual one.
        """
        return False

    def calling_steps(self, write: Metadata, steps: Sequence[Step]) -> Sequence[Step]:
        """Return the steps that can have made a write outside the thread, such as to a memory.

        Args:
            write: The metadata of the write's commit, which links to a commit of the thread.
            steps: The steps that this commit of the thread recorded.
        """
        return steps

    def records_reads(self, commits: Sequence[ReplayEvent]) -> bool:
        """Return whether a thread's commits record which memories it read.

        If they do not, a trace reports a gap, and searches for the words instead.
        """
        return False

    def steps_wrote_other_keys(self, commit: Metadata) -> bool:
        """Return whether the application's keys in a commit were written by the commit's steps."""
        return True

    def redacted(self, key: str, value: Any) -> Any:
        """Return a stored value for display, without the credentials in a run's metadata.

        It is called for every record with `metadata` in its key or value, whichever agent has it.
        The value may be a `Preview`.
        """
        return value

    async def thread_id(self, source: Source) -> str:
        """Return the framework's id of the thread in an agent. Called for every listed thread."""
        return source.agent_id

    async def opening(self, source: Source, path: str) -> Sequence[Message]:
        """Return the first few messages, for the title. Called for every listed thread."""
        return ()

    async def resume_code(
        self, source: Source, thread: Thread, questions: Sequence[Interrupt]
    ) -> str:
        """Return Python code that resumes a waiting or failed thread. Quote data with `repr`.

        Leave each decision to a name that the reader must define. Run it under a lease, and
        stop first if the thread has changed since `source.commit_ts`.
        """
        return ""

    async def stored_answers(self, source: Source) -> Sequence[StoredAnswer]:
        """Return the answers that the framework would reuse if the thread were resumed."""
        return ()

    async def leftovers(self, source: Source, step: Step) -> Leftovers | None:
        """Return the results of later steps that a new fork at `step.resume` has, if any."""
        return None

    async def add_recorded_calls(
        self, source: Source, page: Conversation, known: RecordedCalls
    ) -> None:
        """Add to `known` the calls that were recorded apart from the messages of a page's steps."""
        return

    async def labels(self, source: Source) -> Labels | None:
        """Return all metadata and tags of a thread, or None if `tag_thread` has stored them."""
        return None

    async def clerks_tenants(self, source: Source) -> set[tuple[str, str]]:
        """Return the tenants in a thread's metadata that may be a clerk's, and not its user's."""
        return set()

    async def run_labels(
        self, source: Source, runs: Sequence[ConversationRun]
    ) -> list[Labels | None]:
        """Return the metadata and tags of each run, or None where they are unknown.

        By default they are those that `tag_thread` had given the thread when the run ended.
        """
        return await labels_at_commits(source, [run.steps[-1].commit_ts for run in runs])

    async def status(self, source: Source, tagged: ThreadStatus | None) -> ThreadStatus | None:
        """Return a thread's actual status, given the one in its attributes, which may be outdated.

        It is called only for a thread whose attributes have a status or have overflowed.
        """
        return tagged

    async def unfinished(self, sources: Sequence[Source]) -> set[str]:
        """Return the agents whose last run is known to have more to do. Called for each list."""
        return set()


def _starts_task(step: Step) -> bool:
    """Return whether a step starts a run with new input, which instructions may precede."""
    is_instruction = any(message.role == "system" for message in step.messages)
    return step.starts_run and (step.has_input or is_instruction)


@cache
def installed() -> tuple[Decoder, ...]:
    """Return the built-in decoders, then those of other packages.

    Callers try them in this order, so another package cannot take over a built-in framework.
    """
    from importlib.metadata import entry_points  # Slow to import.

    # Listing entry points reads files, which must not happen on an application's event loop.
    registered = wait_for_thread(lambda: entry_points(group=_ENTRY_POINT_GROUP))
    registered_names = sorted(entry_point.value for entry_point in registered)
    return tuple(map(_instance_of, (*_BUILT_IN.values(), *registered_names)))


@cache
def _instance_of(class_name: str) -> Decoder:
    decoder: Decoder = resolve_name(class_name)()
    return decoder


def decoder_of(framework: str | None) -> Decoder | None:
    """Return a framework's decoder, or None if none is installed."""
    if framework is None:
        return None
    if framework in _BUILT_IN:
        return _instance_of(_BUILT_IN[framework])
    for decoder in installed():
        if decoder.framework == framework:
            return decoder
    return None


def is_framework_key(agent_id: str, key: str, framework: str | None) -> bool:
    """Return whether a key holds an integration's data, as opposed to the application's own.

    Args:
        agent_id: The agent.
        key: The key.
        framework: The agent's framework, as in its `Conversation`, or None if it has none.
    """
    is_shared_by_all_integrations = key.startswith((NAMES, LABELS))
    if is_shared_by_all_integrations:
        return True
    decoder = decoder_of(framework)
    return decoder is not None and decoder.owns(agent_id, key)


def fits_any_layout(agent_id: str, key: str) -> bool:
    """Return whether any integration uses keys with such a name.

    This does not prove that one wrote the key, because an application can use the same names.
    `detection` decides that.
    """
    if is_framework_key(agent_id, key, framework=None):
        return True
    return any(decoder.owns(agent_id, key) for decoder in installed())
