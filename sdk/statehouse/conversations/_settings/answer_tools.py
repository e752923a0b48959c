"""Stores the names of the answer tools: those whose arguments reach a customer, as an email does.

History cannot show which tools these are, so the application says it once. The names are one record
for the whole namespace, not a part of each thread. So they also apply to threads that were stored
or imported earlier, a turn writes nothing for them, and a backup includes them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from statehouse._toolkit.both_clients import for_both_clients, raising_abort_cause
from statehouse._values.names import RESERVED
from statehouse.errors import InvalidRequestError

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

SETTINGS_AGENT: Final = f"{RESERVED}settings"
"""The agent with a namespace's settings. Access to them is access to this agent."""

_KEY: Final = "answer_tools"


@for_both_clients
async def set_answer_tools(client: AsyncStatehouse, names: Iterable[str]) -> None:
    """Name the tools whose arguments reach a customer, for all threads of the namespace.

    This replaces the earlier names. A `StatehouseSaver` adds its own `answer_tools` when it starts.

    Args:
        client: The client.
        names: The tools, such as `["send_email"]`. Pass none to say that no tool does.

    Raises:
        InvalidRequestError: A name is blank, or `names` is a single string. Nothing was written.
        PermissionDeniedError: The caller may not write the agent `.statehouse/settings`.
    """
    await client.put(SETTINGS_AGENT, _KEY, sorted(checked_tool_names(names)))


async def add_answer_tools(client: AsyncStatehouse, names: frozenset[str]) -> None:
    """Add names to the stored ones. It writes nothing if they are all there.

    A name is never removed here: old threads still have calls of a tool that has been renamed, and
    two applications may share the namespace.

    Raises:
        ConflictError: Someone else changed the names meanwhile. Nothing was written.
        PermissionDeniedError: The caller may not read or write the agent `.statehouse/settings`.
    """
    record = await client.get_state(SETTINGS_AGENT, _KEY, stale=False)
    stored = _names_in(record.value)
    if stored is not None and names.issubset(stored):
        return
    tx = client.begin_transaction(reason="name the answer tools")
    tx.require(SETTINGS_AGENT, _KEY, version=record.version)
    tx.write(SETTINGS_AGENT, _KEY, sorted(names.union(stored or ())))
    with raising_abort_cause():
        await tx.commit()


async def read_answer_tools(client: AsyncStatehouse) -> frozenset[str] | None:
    """Return the answer tools of the client's namespace, or None if nobody has named them.

    Raises:
        PermissionDeniedError: The caller may not read the agent `.statehouse/settings`.
    """
    record = await client.get_state(SETTINGS_AGENT, _KEY)
    return _names_in(record.value)


def checked_tool_names(names: Iterable[str]) -> frozenset[str]:
    """Return the names as a set, or raise InvalidRequestError if they are not names of tools."""
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise InvalidRequestError(
            f"the answer tools are {names!r}; pass a list of names, such as ['send_email']"
        )
    given = list(names)
    for name in given:
        if not isinstance(name, str) or not name.strip():
            raise InvalidRequestError(
                f"{name!r} is not the name of a tool; pass names, such as ['send_email']"
            )
    return frozenset(given)


def _names_in(value: Any) -> frozenset[str] | None:
    """Return the names in the stored value, which any client may have overwritten."""
    if isinstance(value, list) and all(isinstance(name, str) for name in value):
        return frozenset(value)
    return None
