"""What a deployment should hold, and what a restore should make of it."""

from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path

GRAPH_KINDS = ("list", "delta")
"""The kinds of LangGraph threads, by the channel that holds their messages."""


@dataclass
class Thread:
    kind: str
    """One of GRAPH_KINDS, "chat" or "session"."""
    user: str
    messages: list[str] = field(default_factory=list)
    run_ids: list[str] = field(default_factory=list)
    """The last runs, which can be rolled back. Each has added two messages."""
    ancestors: frozenset[str] = frozenset()
    """The threads from which it inherits, if it is a fork."""


@dataclass
class State:
    """The live data."""

    threads: dict[str, Thread] = field(default_factory=dict)
    memories: dict[tuple[str, str], str] = field(default_factory=dict)
    """The texts, by user and key."""

    def without(self, *, users=(), names=()):
        """Return a copy without these users' data, and without these threads and memories."""
        threads = {
            name: deepcopy(thread)
            for name, thread in self.threads.items()
            if thread.user not in users and name not in names
        }
        memories = {
            (user, key): text
            for (user, key), text in self.memories.items()
            if user not in users and (user, key) not in names
        }
        return State(threads, memories)

    def forks_of(self, *names):
        threads = self.threads.items()
        return [name for name, thread in threads if not thread.ancestors.isdisjoint(names)]


@dataclass(frozen=True, eq=False)
class Point:
    """The state at the end of a step."""

    step: int
    day: int
    commit_ts: int
    state: State


@dataclass(frozen=True)
class Backup:
    path: Path
    cluster_id: str
    history: tuple[Point, ...]
    """The points that it contains. It was taken at the last one."""
    erased_through: int
    """The node had finished the erasures up to this commit before the backup began."""
