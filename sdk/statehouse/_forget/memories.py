"""Finds memories by their names, and follows writes between threads and memories.

Names and the metadata of commits remain, so this also works after either side is erased.
"""

from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from statehouse._forget.model import Address, Item
from statehouse._values.names import fit_name
from statehouse.conversations.clients import Client, each, resolved
from statehouse.conversations.generations import replay_generations
from statehouse.conversations.model import CALLING_THREAD
from statehouse.conversations.tagging import attribute_value
from statehouse.errors import InvalidRequestError, NotFoundError, TrimmedError
from statehouse.integrations.google_adk.layout import ADK_AGENTS, adk_user_of
from statehouse.integrations.langgraph import store_layout
from statehouse.integrations.langgraph.layout import THREAD_KEYS
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.models.events import ReplayEvent
from statehouse.models.text_matches import TextMatch

_SEARCHED_CHARS_MAX: Final = 250
"""The start of a name is enough to find candidates, which are then compared exactly."""


def erase_arguments(address: Address) -> dict[str, Any]:
    """Return the arguments of `erase` that select an address."""
    agent_id, key, prefix = address
    return {"agent_id": agent_id, "key": key, "prefix": prefix, "everything": not (key or prefix)}


async def resolve(client: Client, name: str) -> list[Item]:
    """Return the namespace with a name, or else the item. If both exist, the item is proposed.

    Raises:
        InvalidRequestError: The namespace cannot be told apart from others.
        NotFoundError: Neither ever existed.
    """
    labels = store_layout.parse_namespace(name)
    addresses = [_namespace(labels)] if store_layout.has_own_prefix(labels) else []
    addresses += [Address(*store_layout.memory_address(name))] if labels[1:] else []
    found = []
    for address in addresses:
        with suppress(NotFoundError):
            await resolved(client.erase(**erase_arguments(address), dry_run=True))
            found.append(address)
    if not (found or store_layout.has_own_prefix(labels)):
        raise InvalidRequestError(
            "that memory namespace is too long to be told apart from others, so nothing was"
            " erased; name its memories one by one"
        )
    if not found:
        raise NotFoundError(
            f"there is no memory or memory namespace {name}, so nothing was erased; check its name,"
            " or leave it out"
        )
    why = "it has the same name as a selected namespace"
    namesakes = [Item("memory", address, why, state="proposed") for address in found[1:]]
    return [Item("memory", found[0]), *namesakes]


def _namespace(labels: store_layout.Namespace) -> Address:
    """A prefix ends with a slash, which no label in a key contains, so `u1` excludes `u10`."""
    return Address(store_layout.agent_of(labels), prefix=store_layout.key_prefix(labels))


async def named_after(client: Client, ids: Collection[str]) -> list[Address]:
    """Return the namespaces whose last label, and the items whose key, is one of these ids.

    They may be empty by now. ADK's state and memory of such a user are among them.
    """
    found: dict[Address, None] = {}
    texts = [text[:_SEARCHED_CHARS_MAX] for text in ids]
    async for match in _matches(client, texts, store_layout.AGENTS, ("agent", "key")):
        labels, key = store_layout.item_names(match.agent_id, match.key, {})
        depth = next((depth for depth, label in enumerate(labels, 1) if label in ids), 0)
        if depth and store_layout.has_own_prefix(labels[:depth]):
            found[_namespace(labels[:depth])] = None
        elif (depth or key in ids) and store_layout.is_item(match.key):
            found[Address(match.agent_id, match.key)] = None
    async for match in _matches(client, texts, ADK_AGENTS, ("agent",)):
        if adk_user_of(match.agent_id) in ids:
            found[Address(match.agent_id)] = None
    return sorted(found)


async def items_in(client: Client, address: Address) -> list[Address]:
    """Return the memories at an address that have a value at some point in history."""
    if not address.agent_id.startswith(store_layout.AGENTS):
        plan = await resolved(client.erase(**erase_arguments(address), dry_run=True))
        return [address] if plan.key_count else []
    found = {item async for event in _events(client, address) for item in _readable(event)}
    return sorted(filter(address.contains, found))


async def writers_of(client: Client, address: Address, before: int) -> list[str]:
    """Return the threads that wrote at an address, before a commit unless that is 0."""
    names = {
        name
        async for event in _events(client, address)
        for name in _writers(event)
        if not 0 < before <= event.commit_ts
        and any(
            not (item.system_change or item.deleted) and address.key in ("", item.key)
            for item in event.operations
        )
    }
    agents = []
    for name in sorted(names):
        if len(name) < store_layout.WRITER_NAME_CHARS_MAX:
            agents.append(fit_name(name))
            continue
        for removed in (False, True):
            agents += await resolved(client.list_agents(prefix=name, removed=removed))
    return agents


async def written_in_store(client: Client, threads: Mapping[str, int]) -> dict[Address, str]:
    """Return the memories that have a version which one of these threads wrote, and that thread.

    Each write of the store names its thread, even if the thread has no record of it.

    Args:
        client: The client.
        threads: For each thread, the commit from which its id may be someone else's, or 0.
    """
    by_name = {thread[: store_layout.WRITER_NAME_CHARS_MAX]: thread for thread in threads}
    texts = [f"thread_id={name};"[:_SEARCHED_CHARS_MAX] for name in by_name]
    matches = _matches(client, texts, store_layout.AGENTS, ("commit",))
    written: dict[Address, str] = {}
    for agent_id, at in sorted({(match.agent_id, match.commit_ts) async for match in matches}):
        async for event in _commit(client, agent_id, at):
            for thread in map(by_name.get, _writers(event)):
                if thread and not 0 < threads[thread] <= at:
                    written |= dict.fromkeys(_readable(event), thread)
    return written


async def written_for(client: Client, ids: Collection[str]) -> list[Address]:
    """Return the memories that have a version whose run named one of these users."""
    wanted, found = set(map(attribute_value, ids)), set()
    texts = [f'"{text}"' for text in sorted(wanted)]
    async for match in _matches(client, texts, store_layout.AGENTS, ("attachment",)):
        if (address := Address(match.agent_id, match.key)) not in found:
            # The search ignores case, and covers the other details too.
            with suppress(TrimmedError):
                row = await resolved(client.get_state(*address[:2], at=match.commit_ts))
                users = store_layout.details_in(row.attachment).get(store_layout.USERS, ())
                if wanted.isdisjoint(users):
                    continue
            found.add(address)
    return sorted(found)


async def may_have_lost_writers(client: Client) -> bool:
    """Return whether retention may have removed the only link between a memory and its user."""
    try:
        async for _ in each(client.replay(start_ts=1, limit=1, preview_bytes=0)):
            pass
    except TrimmedError:
        pass
    else:
        return False
    texts = ["thread_id=", store_layout.DETAILS, f'"{store_layout.USERS}":[']
    without_user = set()
    # The search visits the commits last.
    async for match in _matches(client, texts, store_layout.AGENTS, ("attachment", "commit")):
        if match.place == "attachment" and match.texts == (1,):
            without_user.add(match.commit_ts)
        elif match.place == "commit" and 0 in match.texts and match.commit_ts in without_user:
            return True
    return False


async def written_with(client: Client, thread: str, before: int) -> list[Address]:
    """Return what a thread's own commits wrote to other agents, such as ADK's user state."""
    written: list[Address] = []
    events = [event async for event in replay_generations(client, thread, preview_bytes=0)]
    for own in events:
        # LangGraph's saver writes no other agent.
        is_savers = own.metadata.actor == "langgraph" or any(
            item.key.startswith(THREAD_KEYS) for item in own.operations
        )
        if not (is_savers or 0 < before <= own.commit_ts):
            # An inherited commit names the ancestor, which is proposed as a whole.
            agents = {thread, *(item.agent_id for item in own.operations)}
            async for event in _commit(client, "", own.commit_ts):
                written += [item for item in _readable(event) if item.agent_id not in agents]
    return written


async def _matches(
    client: Client, texts: Sequence[str], prefix: str, places: Collection[str]
) -> AsyncIterator[TextMatch]:
    for first in range(0, len(texts), SEARCH_TEXTS_MAX):
        batch = texts[first : first + SEARCH_TEXTS_MAX]
        pages = client.find_text(batch, history=True, prefix=prefix, commits="commit" in places)
        async for page in each(pages):
            for match in page.matches:
                if match.place in places:
                    yield match


def _events(client: Client, address: Address) -> AsyncIterator[ReplayEvent]:
    prefix = address.key or address.prefix
    return replay_generations(client, address.agent_id, prefix=prefix, preview_bytes=0)


def _commit(client: Client, agent_id: str, at: int) -> AsyncIterator[ReplayEvent]:
    """Unlike `start_ts`, `last` does not fail if retention has trimmed later commits."""
    return each(client.replay(agent_id, end_ts=at, last=1, preview_bytes=0))


def _writers(event: ReplayEvent) -> Iterator[str]:
    """Yield the thread that wrote, and the one that called it if it is a subagent's."""
    return filter(None, map(event.metadata.extra.get, ("thread_id", CALLING_THREAD)))


def _readable(event: ReplayEvent) -> Iterator[Address]:
    for item in event.operations:
        if not (item.system_change or item.deleted or item.erased or item.trimmed):
            yield Address(item.agent_id, item.key)
