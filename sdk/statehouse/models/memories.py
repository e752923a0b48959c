"""The results of `find_memories`."""

from dataclasses import dataclass
from typing import Literal

from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class MemoryVersion(Model):
    """One version of a memory.

    Attributes:
        agent_id: The agent that stores it. For what a fork has inherited, that is an ancestor.
        key: The key.
        commit_ts: The commit that wrote it.
        is_readable: Whether it has a value that is neither erased nor trimmed.
        threads: The first 256 characters of the thread that wrote it, and of the thread that
            called that one. Empty with `unattributed`.
        origin: With `unattributed`, what wrote it: a `script` outside any thread, a `lost-thread`
            that can no longer be read, or an `import`. A `named-import` is in a namespace of which
            one label is the id of a known user.
        users: The ids of the users that the writing run named, as attributes have them. They
            outlast the thread, and are empty unless `is_readable`.
        tenants: The tenants that it named beside them, such as `org_id=acme`. One that came
            with a clerk, or is a working directory, is given as `context.org_id=acme`.
    """

    agent_id: str
    key: str
    commit_ts: int
    is_readable: bool
    threads: tuple[str, ...]
    origin: Literal["", "script", "import", "named-import", "lost-thread"]
    users: tuple[str, ...]
    tenants: tuple[str, ...] = ()
