"""Checks where a text still is. It searches the stored values, whatever a trace or repair found."""

from collections.abc import Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from operator import attrgetter

from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.decoders import decoder_of, is_framework_key
from statehouse.conversations.model import Conversation, Message, Placeholder
from statehouse.conversations.reading import list_paths, read
from statehouse.conversations.source import Source
from statehouse.conversations.wording import Wording
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph import store_layout as layout
from statehouse.models.events import Read
from statehouse.models.state import Model
from statehouse.models.text_matches import TextMatch
from statehouse.provenance.gaps import Gaps
from statehouse.provenance.model import Gap, MemoryVersion, Trace
from statehouse.provenance.turns import identify
from statehouse.provenance.versions import values_of
from statehouse.provenance.writers import Progress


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
    """

    namespace: str
    agent_id: str
    thread_id: str
    users: tuple[str, ...]
    messages: tuple[Message, ...]
    state: tuple[str, ...]
    is_traced: bool = False


@dataclass(frozen=True, slots=True)
class Remaining(Model):
    """Where the current state has a text.

    Attributes:
        memories: The memories, and other keys of the application.
        threads: The threads.
        gaps: What could not be searched.
    """

    memories: tuple[MemoryVersion, ...]
    threads: tuple[RemainingThread, ...]
    gaps: tuple[Gap, ...]

    @property
    def is_clean(self) -> bool:
        """Whether everything was searched, and the text was not found."""
        return not (self.memories or self.threads or self.gaps)


@for_both_clients
async def find_remaining(
    client: Client, texts: Trace | str | Iterable[str], *, progress: Progress | None = None
) -> Remaining:
    """Search the namespace for the memories and threads that have a text now.

    The node reads all current values, so this takes longer than a trace. History is not searched.

    Args:
        client: The client.
        texts: The text, or up to 32 spellings of it. With a trace, its texts are also searched for
            in the other namespaces that it reached, and its threads are marked `is_traced`.
        progress: As for `trace`.

    Returns:
        What has it as whole words, whether or not recorded reads lead there.

    Raises:
        InvalidRequestError: A text is blank.
    """
    trace = texts if isinstance(texts, Trace) else None
    wording = Wording(texts.texts if isinstance(texts, Trace) else texts)
    gaps, report = Gaps(), progress or (lambda *_: None)
    memories, threads = list[MemoryVersion](), list[RemainingThread]()
    for namespace in sorted({client.namespace, *(trace.namespaces if trace else ())}):
        found = await _check(client.with_options(namespace=namespace), wording, gaps, report)
        memories += found[0]
        threads += found[1]
    marked = _marked(threads, trace) if trace else threads
    return Remaining(tuple(memories), tuple(marked), gaps.result())


def _marked(threads: list[RemainingThread], trace: Trace) -> Iterator[RemainingThread]:
    # The users tell a deleted thread from the next one with its id.
    names = attrgetter("namespace", "agent_id", "users")
    certain = set(map(names, trace.threads))
    certain -= {names(row) for row in trace.threads if row.is_uncertain}
    for thread in threads:
        has_new_source = any(
            message.role != "assistant" and message.commit_ts > trace.commit_ts
            for message in thread.messages
        )
        yield replace(thread, is_traced=names(thread) in certain and not has_new_source)


async def _check(
    client: Client, wording: Wording, gaps: Gaps, report: Progress
) -> tuple[list[MemoryVersion], list[RemainingThread]]:
    matches = await _search(client, wording, gaps, report)
    keys, threads = list[Read](), list[RemainingThread]()
    for done, (agent_id, found) in enumerate(sorted(matches.items()), 1):
        is_store = all(layout.is_memory(agent_id, match.key) for match in found)
        conversations = [] if is_store else await _conversations(client, agent_id, gaps)
        framework = conversations[0].framework if conversations else None
        keys += [
            Read(client.namespace, agent_id, match.key, match.version, match.commit_ts)
            for match in found
            if not is_framework_key(agent_id, match.key, framework)
        ]
        threads += filter(None, [await _thread(client, conversations, wording, gaps)])
        report("checking matches", done, len(matches))
    return [row for row in await values_of(client, keys) if _has_text(row, wording)], threads


async def _search(
    client: Client, wording: Wording, gaps: Gaps, report: Progress
) -> dict[str, list[TextMatch]]:
    matches: dict[str, list[TextMatch]] = {}
    searched = 0
    search = client.find_text(
        wording.texts, ignore_punctuation=wording.ignores_punctuation, stale=False
    )
    async with aclosing(each(search)) as pages:
        async for page in pages:
            report("searching memories and threads", searched := searched + page.searched, 0)
            if page.is_limited:
                gaps.add("permissions")
            for match in page.matches:
                is_name = match.place == "key" and layout.is_memory(match.agent_id, match.key)
                if match.place == "value" or is_name:
                    matches.setdefault(match.agent_id, []).append(match)
            for row in page.unsearchable:
                if row.reason == "opaque":
                    is_memory = layout.is_memory(row.agent_id, row.key)
                    name = layout.memory_name(row.agent_id, row.key) if is_memory else row.agent_id
                    gaps.add("encryption", name)
    return matches


async def _conversations(client: Client, agent_id: str, gaps: Gaps) -> list[Conversation]:
    """Return those that a later turn continues, each with all of its state."""
    conversations: dict[str, Conversation] = {}
    try:
        paths = await resolved(list_paths(client, agent_id))
        # A path with a task's id is that of one call, which goes on only if it is unfinished.
        pending = [path for path in paths if "" not in paths or ":" not in path]
        while pending:
            if (path := pending.pop(0)) not in conversations:
                with suppress(NotFoundError):
                    conversation = await resolved(read(client, agent_id, path=path))
                    conversations[path] = await _with_all_state(client, conversation)
                    pending += _unfinished_paths(conversation)
    except TrimmedError:
        gaps.add("retention", agent_id)
    return list(conversations.values())


def _unfinished_paths(conversation: Conversation) -> Iterator[str]:
    for step in (step for run in conversation.runs[-1:] for step in run.steps):
        if step.status != "completed":
            yield from (subgraph.path for subgraph in step.subgraphs)


async def _with_all_state(client: Client, conversation: Conversation) -> Conversation:
    """Each name gets a list of values. The decoder's own reading replaces a placeholder."""
    decoder = decoder_of(conversation.framework)
    source = Source(client, conversation.agent_id, conversation.commit_ts)
    unshown = await decoder.unshown_state(source, conversation.path) if decoder else {}
    state = {name: list(values) for name, values in unshown.items()}
    for name, value in conversation.state.items():
        if not (name in unshown and isinstance(value, Placeholder)):
            state.setdefault(name, []).append(value)
    state.setdefault("interrupt", []).extend(item.value for item in conversation.interrupts)
    return replace(conversation, state=state)


async def _thread(
    client: Client, conversations: list[Conversation], wording: Wording, gaps: Gaps
) -> RemainingThread | None:
    if not conversations:
        return None
    agent_id, at = conversations[0].agent_id, conversations[0].commit_ts
    everything = [message for item in conversations for message in item.messages]
    state = [
        (name, value)
        for item in conversations
        for name, values in item.state.items()
        for value in values
    ]
    for value in (*(message.text for message in everything), *(value for _, value in state)):
        if isinstance(value, Placeholder) and value.reason != "erased":
            gaps.add_loss(value, agent_id)
    messages = tuple(filter(wording.is_in, everything))
    names = tuple(sorted({name for name, value in state if wording.is_in(value)}))
    if not (messages or names):
        return None
    thread_id, users = await identify(client, agent_id, at) or (agent_id, ())
    return RemainingThread(client.namespace, agent_id, thread_id, users, messages, names)


def _has_text(version: MemoryVersion, wording: Wording) -> bool:
    """The search has found it in bytes, which have no words to check. A model also sees keys."""
    is_memory = layout.is_memory(version.agent_id, version.key)
    key = layout.item_names(version.agent_id, version.key, {})[1] if is_memory else ""
    return isinstance(version.value, bytes) or wording.is_in([version.value, key])
