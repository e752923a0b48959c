"""The query and the results of a search for memories. `FindMemoriesRequest` explains the fields."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

Origin = Literal["", "script", "import", "named-import", "lost-thread"]


class MemoryQuery(NamedTuple):
    """Selects versions by their address, by their lack of a user, or else by their terms."""

    namespace: str
    names: Sequence[str] = ()
    users: Sequence[str] = ()
    threads: Sequence[str] = ()
    agent_id: str = ""
    key: str = ""
    prefix: str = ""
    unattributed: bool = False


class MemoryVersion(NamedTuple):
    """A version that a query has selected."""

    agent_id: str
    key: str
    commit_ts: int
    is_readable: bool
    threads: tuple[str, ...] = ()
    origin: Origin = ""
    users: tuple[str, ...] = ()
    tenants: tuple[str, ...] = ()
