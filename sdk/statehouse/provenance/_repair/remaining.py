"""Checks where a text still is. It searches the stored values, whatever a trace or repair found."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from statehouse._toolkit.both_clients import for_both_clients
from statehouse._toolkit.progress import StageProgress, ignore_progress
from statehouse._values.text_matching import is_only_punctuation
from statehouse.conversations._decoding.decoders import decoder_of, is_framework_key
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._settings.imports import is_copy_incomplete
from statehouse.conversations._text.wording import Wording
from statehouse.conversations._threads.reading import list_paths, read_page
from statehouse.conversations.customers import CustomerId, user_ids
from statehouse.conversations.model import Conversation, Message, Placeholder
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.memories import store_layout as layout
from statehouse.models.events import Read
from statehouse.models.state import Model
from statehouse.models.text_matches import TextMatch
from statehouse.provenance._history.gaps import Gaps
from statehouse.provenance._history.thread_history import ThreadIdentity, identify_thread
from statehouse.provenance._history.turns import Agent
from statehouse.provenance._history.versions import read_values
from statehouse.provenance._verdicts.matching import (
    Matcher,
    Reply,
    Splitter,
    Verdicts,
    searched_part,
)
from statehouse.provenance.model import Gap, MemoryVersion, Sentence, Trace

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse


@dataclass(frozen=True, slots=True)
class RemainingThread(Model):
    """A thread whose next turn would see the text, and so may store it again.

    Attributes:
        namespace: Its namespace.
        agent_id: Its agent.
        thread_id: The framework's id for it.
        users: The ids of its users.
        messages: Its current messages with the text.
        state: The names of its other state with the text.
        is_traced: Whether the trace that was passed reached it, and it has no other source of the
            text, such as its user's own message. If not, the words may be an honest fact there.
            It is also False if a judge has rejected the thread's sentences with the words, or if
            its only match is a sentence like "Yes, it can" that was confirmed as the reply to a
            different question.
        customer_ids: Its `users`, with their tenant if the thread has only one.
    """

    namespace: str
    agent_id: str
    thread_id: str
    users: tuple[str, ...]
    messages: tuple[Message, ...]
    state: tuple[str, ...]
    is_traced: bool = False
    customer_ids: tuple[CustomerId, ...] = ()


@dataclass(frozen=True, slots=True)
class Remaining(Model):
    """Where the current state has a text.

    Attributes:
        memories: The memories, and other keys of the application.
        threads: The threads.
        gaps: What could not be searched.
        unchecked: The number of sentences on the trace's recorded paths that nobody has checked.
            Any of them may state the claim in other words. None if no trace was passed.
    """

    memories: tuple[MemoryVersion, ...]
    threads: tuple[RemainingThread, ...]
    gaps: tuple[Gap, ...]
    unchecked: int | None


@for_both_clients
async def find_remaining(
    client: AsyncStatehouse, trace: Trace | str, *, progress: StageProgress | None = None
) -> Remaining:
    """Search the namespace for the memories and threads that have a text now.

    The node reads all current values, so this takes longer than a trace. History is not searched.

    Args:
        client: The client.
        trace: A trace, or just the words to search for. With a trace, its words and confirmed
            sentences are searched for, also in the other namespaces that it reached. A match is
            left out if a person has rejected it. If only a judge has, it is still reported,
            provided that it has the words or that a person confirmed the same sentence elsewhere.
        progress: As for `trace`.

    Returns:
        What has it, whether or not recorded reads lead there. An empty result does not show that
        the fact is gone: see its `unchecked` and `gaps`.

    Raises:
        InvalidRequestError: The words are blank.
    """
    namespaces = {client.namespace}
    affected: set[str] = set()
    confirmed: list[Sentence] = []
    if isinstance(trace, Trace):
        matcher = trace._session.ignoring_corrections(trace.matcher)  # noqa: SLF001
        wordings = _wordings_of(trace)
        confirmed = [sentence for sentence in trace.decided if sentence.states]
        namespaces.update(trace.namespaces)
        affected = {
            row.agent_id for row in trace.threads if row.exposure != "read" or row.is_origin
        }
        affected.update(item.place.agent_id for item in trace.timeline if item.kind != "memory")
        affected.update(item.place.agent_id for item in confirmed if item.place.kind == "message")
    else:
        matcher = Matcher(Splitter(trace), Verdicts())
        wordings = [matcher.splitter.wording]

    search = _CurrentStateSearch(
        matcher, wordings, confirmed, affected, progress or ignore_progress
    )
    for namespace in sorted(namespaces):
        await search.run(client.with_options(namespace=namespace))
    threads = search.threads
    unchecked = None
    if isinstance(trace, Trace):
        threads = _mark_traced(threads, trace, search.doubtful_threads)
        unchecked = trace.counts.unchecked
        search.gaps.update(gap for gap in trace.gaps if gap.reason in ("partial", "pending"))
    return Remaining(
        memories=tuple(search.memories),
        threads=tuple(threads),
        gaps=search.gaps.result(),
        unchecked=unchecked,
    )


def _wordings_of(trace: Trace) -> list[Wording]:
    """Return what to ask the node for, in as many searches as that takes."""
    words = trace.matcher.splitter.wording
    beginnings = []
    for sentence in trace.decided:
        if sentence.states and not words.spans(sentence.text):
            beginnings.append(searched_part(sentence.text))
    texts = list(dict.fromkeys(beginnings))
    # Words that are only punctuation need a search of their own, which does not ignore it.
    wordings = [words]
    if texts and not is_only_punctuation(trace.text):
        texts.insert(0, trace.text)
        wordings = []
    for start in range(0, len(texts), SEARCH_TEXTS_MAX):
        wordings.append(Wording(texts[start : start + SEARCH_TEXTS_MAX]))
    return wordings


def _mark_traced(
    threads: list[RemainingThread], trace: Trace, doubtful: set[Agent]
) -> list[RemainingThread]:
    """Set `is_traced` on the threads that the trace reached and that have no other source."""
    # The users are part of the identity, to tell a deleted thread from the next one with its id.
    certain = set()
    uncertain = set()
    for traced in trace.threads:
        identity = (traced.namespace, traced.agent_id, frozenset(traced.users))
        if traced.is_uncertain:
            uncertain.add(identity)
        else:
            certain.add(identity)

    marked = []
    for thread in threads:
        identity = (thread.namespace, thread.agent_id, frozenset(thread.users))
        was_certain = identity in certain and identity not in uncertain
        is_doubtful = Agent(thread.namespace, thread.agent_id) in doubtful
        is_traced = was_certain and not is_doubtful and not _has_new_source(thread, trace)
        marked.append(replace(thread, is_traced=is_traced))
    return marked


def _has_new_source(thread: RemainingThread, trace: Trace) -> bool:
    """Return whether a user or a tool has brought the text in again since the trace.

    The trace could not judge such a message, and it may be honest. For example, after the trace
    Ada writes "I paid 1000 dollars". Correcting her thread would falsify that.
    """
    for message in thread.messages:
        is_new_input = message.role != "assistant" and message.commit_ts > trace.commit_ts
        if is_new_input and "words" in trace.matcher.deciders_of(message):
            return True
    return False


class _CurrentStateSearch:
    """Collects the memories and threads that have a text now.

    The node's search only proposes candidates: it also matches parts of words, and old checkpoints
    that no later turn will load. So each candidate is read and checked here.
    """

    def __init__(
        self,
        matcher: Matcher,
        wordings: list[Wording],
        confirmed: list[Sentence],
        affected: set[str],
        progress: StageProgress,
    ) -> None:
        self._affected_agents = affected
        self._matcher = matcher
        self._wordings = wordings
        self._progress = progress
        sentence_id = matcher.splitter.sentence_id
        self._confirmed_ids = {sentence_id(item.text) for item in confirmed if item.by == "person"}
        self._guessed_ids = {sentence_id(item.text) for item in confirmed if item.by == "judge"}
        self.memories: list[MemoryVersion] = []
        self.threads: list[RemainingThread] = []
        # Those of `threads` whose only matches were rejected by a judge, or were confirmed in
        # another context, such as the reply to a different question.
        self.doubtful_threads: set[Agent] = set()
        self.gaps = Gaps()

    async def run(self, client: AsyncStatehouse) -> None:
        """Search the client's namespace, and add what is found to the attributes."""
        if await is_copy_incomplete(client):
            self.gaps.add("incomplete_copy")
        matches_by_agent: dict[str, list[TextMatch]] = {}
        for wording in self._wordings:
            for agent_id, matches in (await self._find_candidates(client, wording)).items():
                matches_by_agent.setdefault(agent_id, []).extend(matches)
        keys = []
        for done, agent_id in enumerate(sorted(matches_by_agent), start=1):
            matches = matches_by_agent[agent_id]
            framework = None
            has_only_memories = all(layout.is_memory(agent_id, match.key) for match in matches)
            if not has_only_memories:
                conversations = await self._live_conversations(client, agent_id)
                if conversations:
                    framework = conversations[0].framework
                    await self._check_thread(client, conversations)
            # An application may keep keys of its own in a thread's agent.
            for match in matches:
                if not is_framework_key(agent_id, match.key, framework):
                    keys.append(_version_of(client, match))
            self._progress("checking matches", done, len(matches_by_agent))

        for version in await read_values(client, keys):
            if self._memory_has_text(version):
                self.memories.append(version)

    async def _find_candidates(
        self, client: AsyncStatehouse, wording: Wording
    ) -> dict[str, list[TextMatch]]:
        """Return the node's matches by agent, and note what it could not search."""
        matches: dict[str, list[TextMatch]] = {}
        searched = 0
        search = client.find_text(
            wording.texts, ignore_punctuation=wording.ignores_punctuation, stale=False
        )
        async with aclosing(search) as pages:
            async for page in pages:
                searched += page.searched
                self._progress("searching memories and threads", searched, 0)
                if page.is_limited:
                    self.gaps.add("permissions")
                for match in page.matches:
                    is_memory = layout.is_memory(match.agent_id, match.key)
                    if match.place == "value" or (match.place == "key" and is_memory):
                        matches.setdefault(match.agent_id, []).append(match)
                for skipped in page.unsearchable:
                    if skipped.reason != "opaque":
                        continue
                    name = skipped.agent_id
                    if layout.is_memory(skipped.agent_id, skipped.key):
                        name = layout.memory_name(skipped.agent_id, skipped.key)
                    self.gaps.add("encryption", name)
        return matches

    def _may_state_claim(self, value: Any) -> bool:
        """Return whether a value states the claim, or is suspect enough to be reported."""
        for sentence in self._matcher.sentences_in(value):
            if sentence.states:
                return True
            if sentence.by == "person":
                continue
            plain_id = self._matcher.splitter.sentence_id(sentence.text)
            # A judge can be wrong. So even if it rejected this sentence, report it if it has the
            # traced words, or if a person confirmed the same sentence elsewhere.
            if sentence.span.occurrences or plain_id in self._confirmed_ids:
                return True
            if sentence.by == "nobody" and plain_id in self._guessed_ids:
                return True
        return False

    def _memory_has_text(self, version: MemoryVersion) -> bool:
        if isinstance(version.value, bytes):
            return True  # Bytes have no words to check, so the node's match stands.
        if self._may_state_claim(version.value):
            return True
        if not layout.is_memory(version.agent_id, version.key):
            return False
        # A search of the store returns each item's key too, so a model may see that.
        _, item_key = layout.item_names(version.agent_id, version.key, {})
        return self._matcher.is_in(item_key)

    async def _live_conversations(
        self, client: AsyncStatehouse, agent_id: str
    ) -> list[Conversation]:
        """Return the conversations of an agent that a later turn would continue.

        These are the main one, the subgraphs that keep their state between calls, and the calls of
        subgraphs that have not finished. The result is empty if the agent is not a thread.
        """
        conversations: dict[str, Conversation] = {}
        try:
            pending = _lasting_paths(await list_paths(client, agent_id))
            while pending:
                path = pending.pop(0)
                if path in conversations:
                    continue
                try:
                    conversation = await read_page(
                        client, agent_id, path=path, with_abandoned=False
                    )
                    conversations[path] = await _with_all_state(client, conversation)
                except NotFoundError:
                    continue
                pending.extend(_unfinished_paths(conversation))
        except TrimmedError:
            self.gaps.add("retention", agent_id)
        return list(conversations.values())

    async def _check_thread(
        self, client: AsyncStatehouse, conversations: list[Conversation]
    ) -> None:
        """Add a thread to the result if one of its conversations has the text."""
        agent_id = conversations[0].agent_id
        is_affected = agent_id in self._affected_agents
        messages = []
        state_names = set()
        is_doubtful = True
        for conversation in conversations:
            for state_name, text in _texts_of(conversation):
                value = text.value
                self._note_if_unreadable(value.text if state_name is None else value, agent_id)
                # "Yes, it can" is wrong only after its question. But in a thread that is known to
                # have the claim, that question may have been summarized or corrected since.
                if self._matcher.is_in(text) or (is_affected and self._matcher.is_in(value)):
                    is_doubtful = False
                elif not self._may_state_claim(text):
                    continue
                if state_name is None:
                    messages.append(value)
                else:
                    state_names.add(state_name)
        if not messages and not state_names:
            return
        if is_doubtful:
            self.doubtful_threads.add(Agent(client.namespace, agent_id))

        identity = await identify_thread(client, agent_id, conversations[0].commit_ts)
        if identity is None:
            identity = ThreadIdentity(thread_id=agent_id)
        thread = RemainingThread(
            namespace=client.namespace,
            agent_id=agent_id,
            thread_id=identity.thread_id,
            users=user_ids(identity.customers),
            customer_ids=identity.customers,
            messages=tuple(messages),
            state=tuple(sorted(state_names)),
        )
        self.threads.append(thread)

    def _note_if_unreadable(self, value: Any, agent_id: str) -> None:
        # An erased value is no gap: it is gone, so no later turn can see it.
        if isinstance(value, Placeholder) and value.reason != "erased":
            self.gaps.add_loss(value, agent_id)


def _texts_of(conversation: Conversation) -> Iterator[tuple[str | None, Reply]]:
    """Yield each message with None, and each value of other state with its name.

    State is taken to reply to the last question, since a graph usually rewrites it in each turn.
    """
    question = answer = ""
    for message in conversation.messages:
        replies_to = ""
        if message.role == "user":
            replies_to, question = answer, message.text
        elif message.role == "assistant":
            replies_to, answer = question, message.text or answer
        yield None, Reply(message, replies_to)
    for name, values in conversation.state.items():
        for value in values:
            yield name, Reply(value, question)


def _version_of(client: AsyncStatehouse, match: TextMatch) -> Read:
    return Read(
        namespace=client.namespace,
        agent_id=match.agent_id,
        key=match.key,
        version=match.version,
        commit_ts=match.commit_ts,
    )


def _lasting_paths(paths: Iterable[str]) -> list[str]:
    """Return the paths whose conversation goes on from turn to turn.

    Below a main conversation, a path with a task's id belongs to a single call of a subgraph.
    For example, `research` keeps its state, whereas `research:1f0c` ends with its call.
    """
    paths = list(paths)
    has_main_conversation = "" in paths
    if not has_main_conversation:
        return paths
    return [path for path in paths if ":" not in path]


def _unfinished_paths(conversation: Conversation) -> list[str]:
    """Return the paths of the subgraphs that would continue if the last run were resumed."""
    runs = conversation.runs
    if not runs:
        return []
    paths = []
    for step in runs[-1].steps:
        if step.status != "completed":
            for subgraph in step.subgraphs:
                paths.append(subgraph.path)
    return paths


async def _with_all_state(client: AsyncStatehouse, conversation: Conversation) -> Conversation:
    """Return a conversation whose `state` has a list of all values under each name.

    That includes the waiting interrupts, and the state that a conversation does not show.
    """
    unshown: Mapping[str, Sequence[Any]] = {}
    decoder = decoder_of(conversation.framework)
    if decoder is not None:
        source = Source(client, conversation.agent_id, conversation.commit_ts)
        unshown = await decoder.unshown_state(source, conversation.path)

    state = {name: list(values) for name, values in unshown.items()}
    for name, value in conversation.state.items():
        # A placeholder is no loss if the decoder has just read the value that it stands for.
        if isinstance(value, Placeholder) and name in unshown:
            continue
        state.setdefault(name, []).append(value)
    for interrupt in conversation.interrupts:
        state.setdefault("interrupt", []).append(interrupt.value)
    return replace(conversation, state=state)
