"""What to forget, and the report of what is erased and what remains."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from statehouse.conversations.filters import ThreadFilter
from statehouse.conversations.tagging import Labels
from statehouse.errors import InvalidRequestError
from statehouse.integrations.langgraph import store_layout
from statehouse.models.state import Model

Progress = Callable[[str], object]
"""Receives a line of text that replaces the previous one."""

LIMITS: Final = (
    "This covers what you may read in this namespace. Names, reasons, backups, and text that your"
    " application copied to other threads are not erased."
)


@dataclass(frozen=True, slots=True)
class Request:
    """A customer's data.

    Attributes:
        filter: The threads. If it is empty, no thread is selected.
        memories: A namespace of the LangGraph store, with those below it. Empty for none.
        include_shared: Whether to erase the threads that are shared with someone else.

    Raises:
        InvalidRequestError: It selects nothing, or does not identify a customer.
    """

    filter: ThreadFilter
    memories: store_layout.Namespace = ()
    include_shared: bool = False

    def __post_init__(self) -> None:
        values = [*self.filter.metadata.values(), *self.filter.tag]
        if (self.filter or not self.memories) and not (values and all(map(str.strip, values))):
            raise InvalidRequestError(
                "say whom to forget, with metadata such as user_id=u217 or a tag, and no empty"
                " value; nothing was erased"
            )
        if not store_layout.has_own_prefix(self.memories):
            raise InvalidRequestError(
                "that memory namespace is too long to be told apart from others, so nothing was"
                " erased; erase its memories one by one"
            )

    @property
    def labels(self) -> Labels:
        """The filter's metadata and tags."""
        return Labels.of([self.filter.metadata], self.filter.tag)

    @property
    def run_id(self) -> str:
        """Marks the erasures, so that a later attempt recognizes them. It is never erased."""
        labels = json.dumps([sorted(self.filter.where), sorted(self.filter.tag)])
        return f"forget-{sha256(labels.encode()).hexdigest()[:16]}"

    def covers(self, agent_id: str, key: str) -> bool:
        """Return whether a key is in the selected memory namespace."""
        return (
            bool(self.memories)
            and agent_id == store_layout.agent_of(self.memories)
            and key.startswith(store_layout.key_prefix(self.memories))
        )


@dataclass(frozen=True, slots=True)
class Remainder(Model):
    """Something that may hold the customer's data, and is not erased.

    Attributes:
        kind: `thread` if it matches the filter, `memory` if a thread wrote it, or else `copy`.
        agent_id: Its agent.
        key: Its key, or empty for the whole agent.
        advice: Why it remains, and what to do.
    """

    kind: str
    agent_id: str
    key: str
    advice: str

    @property
    def name(self) -> str:
        """Its name in the console and the CLI."""
        return store_layout.memory_name(self.agent_id, self.key) if self.key else self.agent_id


@dataclass(frozen=True, slots=True)
class Report(Model):
    """The state of a request, as read from the cluster.

    Attributes:
        threads: The agents of the threads that are yet to be erased.
        forks: Their other forks, which are erased with them.
        memory_count: The memories that are yet to be erased, including deleted ones.
        erased: The threads and forks that this or an earlier attempt erased, and that are empty.
        remaining: What the request leaves.
        incomplete: Whether `remaining` may lack copies: there are too many, or some are unreadable.
        waiting: The members that have not confirmed that they cleared their disks.
    """

    threads: tuple[str, ...]
    forks: tuple[str, ...]
    memory_count: int
    erased: tuple[str, ...]
    remaining: tuple[Remainder, ...]
    incomplete: bool
    waiting: tuple[str, ...] = ()

    @property
    def is_erased(self) -> bool:
        """After `forget`: whether no matching thread or selected memory is left on any disk."""
        has_thread = self.threads or any(item.kind == "thread" for item in self.remaining)
        return not (has_thread or self.memory_count or self.waiting)

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a JSON-compatible dict, with the name of each remainder."""
        remaining = [item.to_dict() | {"name": item.name} for item in self.remaining]
        return Model.to_dict(self) | {"remaining": remaining}
