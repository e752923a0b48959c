"""Finds a customer's memories, and follows writes between threads and memories.

A memory is an item of the LangGraph store, or a key that a thread wrote in another agent. Three
kinds of evidence tie one to a customer:

- Its name has the customer's id, as `memories/u217/address` has.
- Its attachment names the user of the run that wrote it.
- The metadata of the commit that wrote it names one of the customer's threads.

Names and the metadata of commits are never erased, so the first and the last still work after the
thread or the memory has been erased.

The node indexes all three, so the searches here read only the memories that have such a tie.
"""

from collections.abc import AsyncIterator, Collection, Mapping

from statehouse import AsyncStatehouse
from statehouse._values.names import fit_name
from statehouse.conversations._decoding.tagging import attribute_value
from statehouse.conversations._threads.generations import replay_generations
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.forgetting._customer.items import Address, Item, batched
from statehouse.integrations.google_adk.layout import (
    ADK_AGENTS,
    adk_app_of,
    adk_user_agent,
    adk_user_of,
)
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.memories import store_layout
from statehouse.models.events import ReplayEvent
from statehouse.models.memories import MemoryVersion

# -- By name ---------------------------------------------------------------------------------------


async def resolve_name(client: AsyncStatehouse, name: str) -> list[Item]:
    """Return what the operator means by the name of a memory or of a memory namespace.

    `memories/u1` can be the namespace ("memories", "u1"), or the item "u1" in ("memories",). If
    both exist, the namespace is selected and the item is only proposed. If neither ever existed,
    the result is empty.

    Raises:
        InvalidRequestError: The namespace's name is so long that others share its key prefix.
    """
    labels = store_layout.parse_namespace(name)
    items = []

    can_select_namespace = store_layout.has_own_prefix(labels)
    if can_select_namespace:
        address = namespace_address(labels)
        if await _ever_existed(client, address):
            items.append(Item("memory", address, state="selected"))

    can_be_item = len(labels) > 1
    if can_be_item:
        agent_id, key = store_layout.memory_address(name)
        address = Address(agent_id, key=key)
        if await _ever_existed(client, address):
            if items:
                why = "it has the same name as a namespace that you named"
                items.append(Item("memory", address, why=why, state="proposed"))
            else:
                items.append(Item("memory", address, state="selected"))

    if not items and not can_select_namespace:
        raise InvalidRequestError(
            "that memory namespace is too long to be told apart from others, so nothing was"
            " erased; name its memories one by one"
        )
    return items


async def may_be_mistyped(
    client: AsyncStatehouse, name: str, customer_ids: Collection[str]
) -> bool:
    """Return whether a name that never existed may be a typo, rather than just unused.

    A typo in a name with the customer's id hides nothing, because `named_after` finds the real
    name. Any other name is suspect if its parent never existed either: a customer without memories
    has no `memories/user-u1`, but other customers have created `memories`.
    """
    labels = store_layout.parse_namespace(name)
    has_customers_id = any(label in customer_ids for label in labels)
    if has_customers_id or len(labels) == 1:
        return False
    return not await _namespace_existed(client, labels[:-1])


async def is_unused_name_of_customer(
    client: AsyncStatehouse, name: str, customer_ids: Collection[str]
) -> bool:
    """Return whether a name has the customer's id, and there is nothing to erase under it.

    That is so for `memories/u1` and `google-adk/shop/u1` if u1 has no memories and no ADK state.
    """
    if adk_user_of(name) in customer_ids:
        return True  # If it had a value, `named_after` would have made it a proposal.
    try:
        labels = store_layout.parse_namespace(name)
    except InvalidRequestError:  # It may be the name of a thread.
        return False
    if len(labels) < 2 or not any(label in customer_ids for label in labels):
        return False
    for removed in (False, True):
        if name in await client.list_agents(prefix=name, removed=removed, limit=1):
            return False
    for item in await resolve_name(client, name):
        if await readable_versions(client, item.address):
            return False
    return True


async def _namespace_existed(client: AsyncStatehouse, labels: store_layout.Namespace) -> bool:
    address = namespace_address(labels)
    # One live key settles it, whereas a dry run would count the memories of all customers.
    if await client.list_keys(address.agent_id, prefix=address.prefix, limit=1):
        return True
    return await _ever_existed(client, address)


async def _ever_existed(client: AsyncStatehouse, address: Address) -> bool:
    try:
        await client.erase(**address.erase_scope(), dry_run=True)
    except NotFoundError:
        return False
    return True


def namespace_address(labels: store_layout.Namespace) -> Address:
    """Return the address of a memory namespace, with all below it."""
    # The prefix ends with a slash, which no label in a key contains, so `u1` excludes `u10`.
    return Address(store_layout.agent_of(labels), prefix=store_layout.key_prefix(labels))


async def named_after(client: AsyncStatehouse, customer_ids: Collection[str]) -> list[Address]:
    """Return the namespaces, items and ADK agents that are named after a customer.

    They may be empty by now, because names are never erased.
    """
    if not customer_ids:
        return []
    addresses = set()
    for names in batched(customer_ids, SEARCH_TEXTS_MAX):
        for version in await client.tooling.find_memories(names=names):
            address = _address_named_after(version, customer_ids)
            if address is not None:
                addresses.add(address)
    for removed in (False, True):
        async for app in _adk_apps(client, removed=removed):
            for customer_id in customer_ids:
                agent_id = adk_user_agent(app, customer_id)
                if agent_id in await client.list_agents(prefix=agent_id, removed=removed, limit=1):
                    addresses.add(Address(agent_id))
    return sorted(addresses)


async def _adk_apps(client: AsyncStatehouse, *, removed: bool) -> AsyncIterator[str]:
    """Yield each path such as `google-adk/shop` with agents below it, without listing them all."""
    after = ""
    while page := await client.list_agents(
        prefix=ADK_AGENTS, removed=removed, after=after, limit=1
    ):
        after = page[0]
        if app := adk_app_of(after):
            yield app
            after = f"{app}0"  # The character `0` follows the slash, so this skips the whole app.


def _address_named_after(match: MemoryVersion, customer_ids: Collection[str]) -> Address | None:
    """Return the namespace or item around a match that is named after a customer, if any.

    For u1, `a/u1/orders/7` gives the namespace `a/u1`, and `profiles/u1` gives that item.
    """
    labels, item_key = store_layout.item_names(match.agent_id, match.key, {})
    namespace = None
    for depth, label in enumerate(labels, start=1):
        if label in customer_ids:
            namespace = labels[:depth]
            break
    if namespace is not None and store_layout.has_own_prefix(namespace):
        return namespace_address(namespace)
    # A namespace that is too long for a prefix of its own is found one item at a time.
    has_customers_id = namespace is not None or item_key in customer_ids
    if has_customers_id and store_layout.is_item(match.key):
        return Address(match.agent_id, key=match.key)
    return None


def is_named_after(memory: Address, user_id: str) -> bool:
    """Return whether a label of a memory's namespace, or its own key, is a user's id."""
    labels, item_key = store_layout.item_names(memory.agent_id, memory.key, {})
    return any(attribute_value(part) == user_id for part in (*labels, item_key))


async def memories_at(
    client: AsyncStatehouse, address: Address
) -> dict[Address, list[MemoryVersion]]:
    """Return the memories at an address that have readable versions, and those versions."""
    if not address.is_in_store:
        # ADK's state or memory of a user is one agent, which is decided as a whole.
        dry_run = await client.erase(**address.erase_scope(), dry_run=True)
        return {address: []} if dry_run.key_count else {}
    found: dict[Address, list[MemoryVersion]] = {}
    for version in await readable_versions(client, address):
        if version.agent_id == address.agent_id:
            found.setdefault(address_of(version), []).append(version)
    return dict(sorted(found.items()))


# -- By the user of the run that wrote them --------------------------------------------------------


async def written_for_users(
    client: AsyncStatehouse, user_ids: Collection[str]
) -> list[MemoryVersion]:
    """Return the readable versions whose run named one of these users, ordered by memory."""
    found = []
    for users in batched(map(attribute_value, user_ids), SEARCH_TEXTS_MAX):
        for version in await client.tooling.find_memories(users=users):
            if version.is_readable:
                found.append(version)
    return sorted(found, key=address_of)


# -- By the thread that wrote them -----------------------------------------------------------------


async def threads_that_wrote(
    client: AsyncStatehouse, address: Address, *, erased_at: int | None = None
) -> list[str]:
    """Return the agents of the threads that wrote a value at an address.

    Args:
        client: The client.
        address: A memory or a memory namespace.
        erased_at: The commit that erased it, if any. Later writes may be someone else's, and are
            ignored.
    """
    names: set[str] = set()
    for version in await _writes_at(client, address):
        if not _is_after_erasure(version.commit_ts, erased_at):
            names.update(version.threads)
    return await agents_of_threads(client, names)


async def agents_of_threads(client: AsyncStatehouse, names: Collection[str]) -> list[str]:
    """Return the agents of the threads that have these names in the metadata of commits."""
    agent_ids = []
    for name in sorted(names):
        if len(name) < store_layout.WRITER_NAME_CHARS_MAX:
            agent_ids.append(fit_name(name))
        else:
            # The commit has only the start of a long name, so any thread that begins so may be it.
            agent_ids += await client.list_agents(prefix=name, removed=False)
            agent_ids += await client.list_agents(prefix=name, removed=True)
    return agent_ids


async def written_to_store_by(
    client: AsyncStatehouse, threads: Mapping[str, int | None]
) -> dict[Address, str]:
    """Return the store's items that have a version from one of these threads, and that thread.

    Each write of the store names its thread, even if the thread has no record of the write.

    Args:
        client: The client.
        threads: For each thread, the commit that erased it, if any. From then on its id may be
            someone else's.
    """
    threads_by_name = {thread[: store_layout.WRITER_NAME_CHARS_MAX]: thread for thread in threads}
    versions = []
    for names in batched(threads_by_name, SEARCH_TEXTS_MAX):
        versions += await client.tooling.find_memories(threads=names)

    written = {}
    for version in sorted(versions, key=lambda version: version.commit_ts):
        for name in version.threads if version.is_readable else ():
            writer = threads_by_name.get(name)
            if writer is not None and not _is_after_erasure(version.commit_ts, threads[writer]):
                written[address_of(version)] = writer
    return written


async def written_in_commits_of(
    client: AsyncStatehouse, thread: str, *, erased_at: int | None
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
            for address in readable_writes(event):
                if address.agent_id not in own_agents:
                    written.append(address)
    return written


def _is_after_erasure(commit_ts: int, erased_at: int | None) -> bool:
    return erased_at is not None and commit_ts >= erased_at


def _is_from_saver(event: ReplayEvent) -> bool:
    if event.metadata.actor == "langgraph":
        return True
    return any(operation.key.startswith(THREAD_KEYS) for operation in event.operations)


def readable_writes(event: ReplayEvent) -> list[Address]:
    """Return the keys to which a commit wrote a value that can still be read."""
    addresses = []
    for operation in event.operations:
        is_write = not (operation.system_change or operation.deleted)
        if is_write and not (operation.erased or operation.trimmed):
            addresses.append(Address(operation.agent_id, key=operation.key))
    return addresses


# -- Queries ---------------------------------------------------------------------------------------


def address_of(version: MemoryVersion) -> Address:
    """Return the address of the memory that has a version."""
    return Address(version.agent_id, key=version.key)


async def readable_versions(client: AsyncStatehouse, address: Address) -> list[MemoryVersion]:
    """Return the versions at an address that still have a value, even of a key since deleted."""
    return [version for version in await _writes_at(client, address) if version.is_readable]


async def _writes_at(client: AsyncStatehouse, address: Address) -> list[MemoryVersion]:
    """Return the versions that gave the keys at an address a value, even one since erased."""
    query = client.tooling.find_memories(
        agent_id=address.agent_id, key=address.key, prefix=address.prefix
    )
    return await query


def _read_commit(client: AsyncStatehouse, commit_ts: int) -> AsyncIterator[ReplayEvent]:
    """Yield one commit without its values, with its operations on all agents."""
    # Unlike `start_ts`, `last` does not fail if retention has trimmed later commits.
    return client.replay(end_ts=commit_ts, last=1, preview_bytes=0)
