"""Tells an application's own keys from those of a LangGraph thread in the same agent.

A LangGraph thread's agent is named by its id, which often comes from a request. A customer who
posts to the thread `bank` thereby makes the application's agent `bank` her thread. So `forget` and
`expire` take a whole agent only if it has nothing but the thread.

See docs/design/data-lifecycle.md#forgetting-a-customer.
"""

from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

from statehouse import AsyncStatehouse
from statehouse.conversations._decoding.tagging import FRAMEWORK
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.retention import ErasureStatus

_NAMES_SHOWN: Final = 3


async def describe_current(
    client: AsyncStatehouse, agent_id: str, prefixes: tuple[str, ...] = (THREAD_KEYS,)
) -> str:
    """Name the first few keys or directories that an agent has now, outside some prefixes.

    The result is empty if there are none.
    """
    limit = len(prefixes) + _NAMES_SHOWN + 1
    names = await client.list_keys(agent_id, delimiter="/", limit=limit)
    # A key that starts with a slash, such as `/memories/a`, is listed as the directory `/`.
    directories = tuple(prefix[: prefix.index("/") + 1] for prefix in prefixes)
    return _first_names(name for name in names if name not in directories)


async def describe(
    client: AsyncStatehouse, whole: ErasureStatus, prefixes: tuple[str, ...] = (THREAD_KEYS,)
) -> str:
    """Like `describe_current`, for the keys that have a value at any point in history.

    Args:
        client: The client.
        whole: A dry run of erasing the whole agent.
        prefixes: Those of the integration's keys.
    """
    keys = [key for key in whole.keys if key != ATTRIBUTES_KEY]
    names = _first_names(key for key in keys if not key.startswith(prefixes))
    has_listed_all = whole.key_count == len(whole.keys)
    if names or has_listed_all:
        return names
    if names := await describe_current(client, whole.agent, prefixes):
        return names

    # A dry run lists only the first keys, so a deleted one that sorts later shows only in the
    # counts. A turn between the two counts can hide it, but then also fails the erasure's commit.
    count = whole.key_count - whole.keys.count(ATTRIBUTES_KEY)
    for prefix in prefixes:
        with suppress(NotFoundError):
            count -= (await client.erase(whole.agent, prefix=prefix, dry_run=True)).key_count
    return f"{count:,} deleted key(s)" if count > 0 else ""


async def had_attributes_before_thread(client: AsyncStatehouse, agent_id: str) -> bool:
    """Return whether the application gave an agent attributes before a thread began in it.

    The thread's metadata has been merged into them, so it cannot be erased without them.
    """
    with suppress(NotFoundError, TrimmedError):
        replay = client.replay(agent_id, prefix=THREAD_KEYS, preview_bytes=0)
        async with aclosing(replay) as events:
            first = await anext(events, None)
        if first is not None and first.commit_ts > 1:
            attributes = await client.get_attributes(agent_id, at=first.commit_ts - 1)
            return bool(attributes) and FRAMEWORK not in attributes
    return False


def _first_names(names: Iterable[str]) -> str:
    listed = list(names)
    shown = ", ".join(listed[:_NAMES_SHOWN])
    return f"{shown} and more" if len(listed) > _NAMES_SHOWN else shown
