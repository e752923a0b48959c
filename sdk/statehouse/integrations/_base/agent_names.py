"""Lists agents whose ids are built from a framework's names, such as `app/user/session`."""

from collections.abc import Sequence
from typing import Any

from statehouse import AsyncStatehouse, AsyncTransaction
from statehouse._values.names import NAMES, child_prefixes, path_names, shortened_names


def store_names(tx: AsyncTransaction, agent_id: str, names: Sequence[str]) -> None:
    """Store the names that had to be shortened in an agent's id, for `list_names`."""
    if shortened := shortened_names(agent_id, names):
        tx.create(agent_id, NAMES, shortened)


async def list_names(
    client: AsyncStatehouse, root: str, parent: Sequence[str], depth: int
) -> dict[str, tuple[str, ...]]:
    """Return the names of the live agents at the last level below a parent, by agent id."""
    names_by_agent = {}
    for prefix in sorted(child_prefixes(root, parent, depth)):
        for agent_id in await client.list_agents(prefix=prefix, live=True):
            if agent_id.count("/") == depth:
                stored: Any = await client.get(agent_id, NAMES) if "%%" in agent_id else None
                names_by_agent[agent_id] = path_names(agent_id, stored or {})
    return names_by_agent
