"""Who read a version of a key."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from statehouse.models.state import Model

Reader = TypeVar("Reader")


@dataclass(frozen=True, slots=True)
class Impact(Model, Generic[Reader]):
    """The commits that read a version of a key: all of them, or one page if you pass a limit.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that owns the key.
        key: The key.
        version: The version, or 0 for the key's absence. Pass it when you read the next page.
        commit_ts: The commit that wrote its value, or 0 if there is none or it was trimmed.
        readers: The commits that read it, oldest first: each a `ReplayEvent` from the client, or an
            `AgentCommit` from `statehouse.conversations`.
        next: The value for `after` that reads the next page, which may be empty. None on the last.
        trimmed: Whether retention removed history in this page's range, or versions that may
            share the value through `attach`, so that readers may be missing.
        served_at: The latest commit when the page was read.
        corrections: The commits that read it only to replace or undo it. Only
            `statehouse.conversations` separates them from `readers`.
    """

    namespace: str
    agent_id: str
    key: str
    version: int
    commit_ts: int
    readers: tuple[Reader, ...]
    next: int | None
    trimmed: bool
    served_at: int
    corrections: tuple[Reader, ...] = ()
