"""Finds a customer's memories, and follows writes between threads and memories.

A memory is an item of the LangGraph store, or a key that a thread wrote in another agent. Three
kinds of evidence tie one to a customer:

- Its name has the customer's id, as `memories/u217/address` has.
- Its attachment names the user of the run that wrote it.
- The metadata of the commit that wrote it names one of the customer's threads.

Names and the metadata of commits are never erased, so the first and the last still work after the
thread or the memory has been erased.
"""

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from statehouse._forget.model import SEARCHED_CHARS_MAX, Address, Item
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

_THREAD_FIELD: Final = "thread_id"
"""The field of a commit's `extra` in which the store names the thread that wrote."""
_AGENTS_REPLAYED_MAX: Final = 32


# -- By name ---------------------------------------------------------------------------------------


async def resolve_name(client: Client, name: str) -> list[Item]:
    """Return what the operator means by the name of a memory or of a memory namespace.

    `memories/u1` can be the namespace ("memories", "u1"), or the item "u1" in ("memories",). If
    both exist, the namespace is selected and the item is only proposed.

    Raises:
        InvalidRequestError: The namespace's name is so long that others share its key prefix.
        NotFoundError: Neither a namespace nor an item ever had this name.
    """
    labels = store_layout.parse_namespace(name)
    items = []

    can_select_namespace = store_layout.has_own_prefix(labels)
    if can_select_namespace:
        address = _namespace_address(labels)
        if await _ever_existed(client, address):
            items.append(Item("memory", address, state="selected"))

    can_be_item = len(labels) > 1
    if can_be_item:
        agent_id, key = store_layout.memory_address(name)
        address = Address(agent_id, key=key)
        if await _ever_existed(client, address):
            if items:
                why = "it has the same name as a selected namespace"
                items.append(Item("memory", address, why=why, state="proposed"))
            else:
                items.append(Item("memory", address, state="selected"))

    if items:
        return items
    if not can_select_namespace:
        raise InvalidRequestError(
            "that memory namespace is too long to be told apart from others, so nothing was"
            " erased; name its memories one by one"
        )
    raise NotFoundError(
        f"there is no memory or memory namespace {name}, so nothing was erased; check its name,"
        " or leave it out"
    )


async def _ever_existed(client: Client, address: Address) -> bool:
    try:
        await resolved(client.erase(**address.erase_scope(), dry_run=True))
    except NotFoundError:
        return False
    return True


def _namespace_address(labels: store_layout.Namespace) -> Address:
    # The prefix ends with a slash, which no label in a key contains, so `u1` excludes `u10`.
    return Address(store_layout.agent_of(labels), prefix=store_layout.key_prefix(labels))


async def named_after(client: Client, customer_ids: Collection[str]) -> list[Address]:
    """Return the namespaces, items and ADK agents that are named after a customer.

    They may be empty by now, because names are never erased.
    """
    texts = [customer_id[:SEARCHED_CHARS_MAX] for customer_id in customer_ids]
    addresses = set()
    async for hit in _search(client, texts, agents=store_layout.AGENTS, places=("agent", "key")):
        address = _address_named_after(hit.match, customer_ids)
        if address is not None:
            addresses.add(address)
    async for hit in _search(client, texts, agents=ADK_AGENTS, places=("agent",)):
        if adk_user_of(hit.match.agent_id) in customer_ids:
            addresses.add(Address(hit.match.agent_id))
    return sorted(addresses)


def _address_named_after(match: TextMatch, customer_ids: Collection[str]) -> Address | None:
    """Return the namespace or item around a match that is named after a customer, if any.

    A whole label or the whole key must equal the id, because the search also finds `u1` in `u10`.
    For u1, `a/u1/orders/7` gives the namespace `a/u1`, and `profiles/u1` gives that item.
    """
    labels, item_key = store_layout.item_names(match.agent_id, match.key, {})
    namespace = None
    for depth, label in enumerate(labels, start=1):
        if label in customer_ids:
            namespace = labels[:depth]
            break
    if namespace is not None and store_layout.has_own_prefix(namespace):
        return _namespace_address(namespace)
    # A namespace that is too long for a prefix of its own is found one item at a time.
    has_customers_id = namespace is not None or item_key in customer_ids
    if has_customers_id and store_layout.is_item(match.key):
        return Address(match.agent_id, key=match.key)
    return None


async def memories_at(client: Client, address: Address) -> list[Address]:
    """Return the memories at an address that still have a value at some point in history."""
    if not address.is_in_store:
        # ADK's state or memory of a user is one agent, which is decided as a whole.
        dry_run = await resolved(client.erase(**address.erase_scope(), dry_run=True))
        return [address] if dry_run.key_count else []
    found = set()
    async for event in _commits_at(client, address):
        for written in _readable_writes(event):
            if address.contains(written):
                found.add(written)
    return sorted(found)


# -- By the user of the run that wrote them --------------------------------------------------------


async def written_for_users(client: Client, user_ids: Collection[str]) -> list[Address]:
    """Return the memories that have a version whose run named one of these users."""
    stored_ids = {attribute_value(user_id) for user_id in user_ids}
    texts = [f'"{stored_id}"' for stored_id in sorted(stored_ids)]
    found = set()
    async for hit in _search(client, texts, agents=store_layout.AGENTS, places=("attachment",)):
        address = Address(hit.match.agent_id, key=hit.match.key)
        if address not in found and await _may_name_user(client, hit.match, stored_ids):
            found.add(address)
    return sorted(found)


async def _may_name_user(client: Client, match: TextMatch, stored_ids: set[str]) -> bool:
    """Confirm a match exactly: the search finds "U1" for "u1", and in any part of an attachment."""
    try:
        version = await resolved(client.get_state(match.agent_id, match.key, at=match.commit_ts))
    except TrimmedError:
        return True  # It cannot be confirmed, so the operator decides.
    users = store_layout.details_in(version.attachment).get(store_layout.USERS, ())
    return not stored_ids.isdisjoint(users)


@dataclass(frozen=True, slots=True)
class MemoryVersion:
    """One readable version of an item of the store."""

    address: Address
    commit_ts: int
    source: Literal["import", "thread", "script"]
    """A script is any writer that names no thread."""


async def versions_without_user(client: Client) -> list[MemoryVersion]:
    """Return the versions of the store's items whose writer named no user."""
    names_thread = f"{_THREAD_FIELD}="
    has_details = store_layout.DETAILS
    names_user = f'"{store_layout.USERS}":['
    marks_import = '"imported":true'

    versions = []
    texts = [has_details, names_user, marks_import]
    async for hit in _search(client, texts, agents=store_layout.AGENTS, places=("attachment",)):
        if names_user not in hit.texts and not hit.match.is_inherited:
            address = Address(hit.match.agent_id, key=hit.match.key)
            version = MemoryVersion(address, hit.match.commit_ts, source="script")
            is_imported = marks_import in hit.texts
            versions.append(replace(version, source="import") if is_imported else version)
    if not versions:
        return []

    commits_of_threads = set()
    texts = [names_thread]
    async for hit in _search(client, texts, agents=store_layout.AGENTS, places=("commit",)):
        commits_of_threads.add(hit.match.commit_ts)
    for index, version in enumerate(versions):
        if version.source == "script" and version.commit_ts in commits_of_threads:
            versions[index] = replace(version, source="thread")
    return versions


# -- By the thread that wrote them -----------------------------------------------------------------


async def threads_that_wrote(
    client: Client, address: Address, *, erased_at: int | None = None
) -> list[str]:
    """Return the agents of the threads that wrote a value at an address.

    Args:
        client: The client.
        address: A memory or a memory namespace.
        erased_at: The commit that erased it, if any. Later writes may be someone else's, and are
            ignored.
    """
    names = set()
    async for event in _commits_at(client, address):
        if not _is_after_erasure(event.commit_ts, erased_at) and _writes_value(event, address):
            names.update(_writer_names(event))

    agent_ids = []
    for name in sorted(names):
        if len(name) < store_layout.WRITER_NAME_CHARS_MAX:
            agent_ids.append(fit_name(name))
        else:
            # The commit has only the start of a long name, so any thread that begins so may be it.
            agent_ids += await resolved(client.list_agents(prefix=name, removed=False))
            agent_ids += await resolved(client.list_agents(prefix=name, removed=True))
    return agent_ids


async def writers_of_versions(
    client: Client, versions: Collection[MemoryVersion]
) -> dict[int, list[str]]:
    """Return the names of the threads that wrote some versions, by commit_ts."""
    commits = {version.commit_ts for version in versions}
    agent_ids = {version.address.agent_id for version in versions}

    # With namespaces such as ("memories", user), one agent has all the commits. With
    # (user, "memories") there is an agent for each customer, and one pass over the whole namespace
    # replaces thousands of calls.
    streams: list[AsyncIterator[ReplayEvent]] = []
    if len(agent_ids) > _AGENTS_REPLAYED_MAX:
        streams.append(each(client.replay(preview_bytes=0)))
    else:
        for agent_id in sorted(agent_ids):
            streams.append(replay_generations(client, agent_id, preview_bytes=0))

    writers = {}
    for stream in streams:
        async for event in stream:
            if event.commit_ts in commits:
                writers[event.commit_ts] = _writer_names(event)
    return writers


async def written_to_store_by(
    client: Client, threads: Mapping[str, int | None]
) -> dict[Address, str]:
    """Return the store's items that have a version from one of these threads, and that thread.

    Each write of the store names its thread, even if the thread has no record of the write.

    Args:
        client: The client.
        threads: For each thread, the commit that erased it, if any. From then on its id may be
            someone else's.
    """
    threads_by_name = {}
    texts = []
    for thread in threads:
        name = thread[: store_layout.WRITER_NAME_CHARS_MAX]
        threads_by_name[name] = thread
        texts.append(f"{_THREAD_FIELD}={name};"[:SEARCHED_CHARS_MAX])

    commits = set()
    async for hit in _search(client, texts, agents=store_layout.AGENTS, places=("commit",)):
        commits.add((hit.match.agent_id, hit.match.commit_ts))

    written = {}
    for agent_id, commit_ts in sorted(commits):
        async for event in _read_commit(client, commit_ts, agent_id=agent_id):
            for name in _writer_names(event):
                writer = threads_by_name.get(name)
                if writer is None or _is_after_erasure(commit_ts, threads[writer]):
                    continue
                for address in _readable_writes(event):
                    written[address] = writer
    return written


async def written_in_commits_of(
    client: Client, thread: str, *, erased_at: int | None
) -> list[Address]:
    """Return what a thread's own commits wrote to other agents, such as ADK's state of a user.

    Args:
        client: The client.
        thread: The thread's agent.
        erased_at: The commit that erased it, if any. From then on its id may be someone else's.
    """
    own_commits = [event async for event in replay_generations(client, thread, preview_bytes=0)]
    written = []
    for own_commit in own_commits:
        # LangGraph's saver writes no other agent, so its many commits need not be read again.
        if _is_from_saver(own_commit) or _is_after_erasure(own_commit.commit_ts, erased_at):
            continue
        # In a fork, an inherited commit names the ancestor, which is proposed as a whole.
        own_agents = {thread}
        for operation in own_commit.operations:
            own_agents.add(operation.agent_id)
        async for event in _read_commit(client, own_commit.commit_ts):
            for address in _readable_writes(event):
                if address.agent_id not in own_agents:
                    written.append(address)
    return written


def _is_after_erasure(commit_ts: int, erased_at: int | None) -> bool:
    return erased_at is not None and commit_ts >= erased_at


def _is_from_saver(event: ReplayEvent) -> bool:
    if event.metadata.actor == "langgraph":
        return True
    return any(operation.key.startswith(THREAD_KEYS) for operation in event.operations)


def _writer_names(event: ReplayEvent) -> list[str]:
    """Return the thread that made a commit, and the thread that called it if it is a subagent's."""
    names = []
    for field in (_THREAD_FIELD, CALLING_THREAD):
        if name := event.metadata.extra.get(field):
            names.append(name)
    return names


def _writes_value(event: ReplayEvent, address: Address) -> bool:
    """Return whether a commit of `_commits_at` wrote a value there, even one since erased."""
    for operation in event.operations:
        is_write = not (operation.system_change or operation.deleted)
        # The replay selects by prefix, so for the key `:a` it also has the commits of `:ab`.
        if is_write and (not address.key or operation.key == address.key):
            return True
    return False


def _readable_writes(event: ReplayEvent) -> list[Address]:
    """Return the keys to which a commit wrote a value that can still be read."""
    addresses = []
    for operation in event.operations:
        is_write = not (operation.system_change or operation.deleted)
        if is_write and not (operation.erased or operation.trimmed):
            addresses.append(Address(operation.agent_id, key=operation.key))
    return addresses


# -- Queries ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _SearchHit:
    """A match, with the texts that it has in place of their indexes."""

    match: TextMatch
    texts: set[str]


async def _search(
    client: Client, texts: Sequence[str], *, agents: str, places: Collection[str]
) -> AsyncIterator[_SearchHit]:
    """Yield the matches in some places of all history, in the agents with the prefix `agents`."""
    for batch_start in range(0, len(texts), SEARCH_TEXTS_MAX):
        batch = texts[batch_start : batch_start + SEARCH_TEXTS_MAX]
        pages = client.find_text(batch, history=True, prefix=agents, commits="commit" in places)
        async for page in each(pages):
            for match in page.matches:
                if match.place in places:
                    yield _SearchHit(match, texts={batch[index] for index in match.texts})


def _commits_at(client: Client, address: Address) -> AsyncIterator[ReplayEvent]:
    """Yield the commits that changed keys at an address, without their values."""
    prefix = address.key or address.prefix
    return replay_generations(client, address.agent_id, prefix=prefix, preview_bytes=0)


def _read_commit(
    client: Client, commit_ts: int, *, agent_id: str = ""
) -> AsyncIterator[ReplayEvent]:
    """Yield one commit without its values, with its operations on one agent or on all."""
    # Unlike `start_ts`, `last` does not fail if retention has trimmed later commits.
    return each(client.replay(agent_id, end_ts=commit_ts, last=1, preview_bytes=0))
