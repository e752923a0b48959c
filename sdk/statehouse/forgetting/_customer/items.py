"""The things that a request finds: where each is stored, and its state."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal
from urllib.parse import unquote

from statehouse.conversations.users import User
from statehouse.forgetting._customer.notes import NoteCounts
from statehouse.integrations._base.recorded_requests import REQUESTS_PREFIX
from statehouse.integrations.google_adk.layout import adk_user_of
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.memories import store_layout

ItemKind = Literal["thread", "memory", "agent", "copy", "requests", "keys"]
ItemState = Literal["selected", "erased", "proposed", "shared", "kept", "failed"]
GapKind = Literal["no-user", "lost-link", "unsearched"]

REQUESTS_GROUP: Final = "recorded-requests"
"""The name that decides all proposals of recorded requests at once."""
OWN_KEYS_GROUP: Final = "own-keys"
"""The name that decides all proposals of the application's own keys in LangGraph threads."""

_NAMES_SHOWN: Final = 5


def batched(names: Iterable[str], size: int) -> list[list[str]]:
    """Sort names, and split them into lists of at most `size`, one for each call."""
    ordered = sorted(names)
    return [ordered[start : start + size] for start in range(0, len(ordered), size)]


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """What one erasure covers: a whole agent, one of its keys, or its keys with a prefix.

    Attributes:
        is_thread_only: Whether it covers a LangGraph thread and the agent's attributes, which hold
            that thread's metadata, but not the agent's other keys. The prefix cannot tell, because
            the memory namespace `memories/langgraph` has the same one.
    """

    agent_id: str
    key: str = field(default="", kw_only=True)
    prefix: str = field(default="", kw_only=True)
    is_thread_only: bool = field(default=False, kw_only=True)

    @property
    def is_whole_agent(self) -> bool:
        """Whether it covers all keys of its agent."""
        return not self.key and not self.prefix

    @property
    def covers_thread(self) -> bool:
        """Whether it covers all of the thread in its agent, if there is one."""
        return self.is_whole_agent or self.is_thread_only

    @property
    def is_in_store(self) -> bool:
        """Whether its agent belongs to the LangGraph store."""
        return self.agent_id.startswith(store_layout.AGENTS)

    @property
    def is_in_requests(self) -> bool:
        """Whether it covers only recorded model requests of a thread."""
        return (self.key or self.prefix).startswith(REQUESTS_PREFIX)

    @property
    def name(self) -> str:
        """Its name in the console and the CLI."""
        if self.key:
            return store_layout.memory_name(self.agent_id, self.key)
        if self.is_in_store:
            return store_layout.namespace_name(self.folder)
        if self.prefix and not self.is_thread_only:
            return f"{self.agent_id}/{self.prefix}"
        return self.agent_id

    @property
    def folder(self) -> store_layout.Namespace:
        """The labels of a memory's folder, or of ADK's agent for a user. Otherwise none."""
        if self.is_in_store:
            return store_layout.item_names(self.agent_id, self.key or f"{self.prefix}:", {})[0]
        if self.is_whole_agent and adk_user_of(self.agent_id):
            return tuple(map(unquote, self.agent_id.split("/")))
        return ()

    def in_agent(self, agent_id: str) -> "Address":
        """Return the address of the same keys in another agent, such as a fork."""
        return replace(self, agent_id=agent_id)

    def widened(self) -> "Address":
        """Return the whole agent if this is only its thread, and otherwise the same address."""
        return Address(self.agent_id) if self.is_thread_only else self

    def contains(self, other: "Address") -> bool:
        """Return whether erasing this address erases the other too."""
        if self.key:
            return self == other
        if self.agent_id != other.agent_id:
            return False
        return (other.key or other.prefix).startswith(self.prefix)

    def erase_scope(self) -> dict[str, Any]:
        """Return the keyword arguments that select this address in `client.erase`."""
        return {
            "agent_id": self.agent_id,
            "key": self.key,
            "prefix": self.prefix,
            "everything": self.is_whole_agent,
        }


@dataclass(frozen=True, slots=True)
class Item:
    """Something that holds, or may hold, the customer's data.

    Attributes:
        kind: `agent` if it has the customer's attributes but is no thread, and `copy` if a fork or
            a merge may have copied values to or from it. `requests` are the recorded model requests
            of a thread, without its conversation. `keys` are the application's own keys in the
            agent of a LangGraph thread. They go with the whole agent, so that is their address.
        address: Where it is stored.
        why: Why it is proposed, or why it is not erased.
        group: A name that decides about it together with others, such as the customer's memory
            namespace that it is in.
        state: `selected` if it is yet to be erased. `proposed` and `shared` await a decision.
        forks: The agents in which the same keys are erased with it.
        key_count: The keys that have a value at some point in history, also in those forks.
        is_shared: Whether it is someone else's too, and so needs or has a decision of its own.
        other_writers: For a proposed memory, the other customers whose runs wrote it.
        other_thread_count: If none is known, how many threads wrote it that are not selected.
        is_own: For a proposed memory, whether there is evidence that it is the customer's alone.
        notes: What an erasure would do to the notes of its commits, also in its forks.
        erased_before: If it is erased, the commit before which it is.
    """

    kind: ItemKind
    address: Address
    why: str = ""
    group: str = ""
    state: ItemState = "selected"
    forks: tuple[str, ...] = ()
    key_count: int = 0
    is_shared: bool = False
    other_writers: tuple[User, ...] = ()
    other_thread_count: int = 0
    is_own: bool = False
    notes: NoteCounts = field(default_factory=NoteCounts)
    erased_before: int = 0

    @property
    def name(self) -> str:
        """Its name in the console and the CLI."""
        if self.kind == "keys":
            return f"{self.address.agent_id}/*"
        return self.address.name

    @property
    def identity(self) -> tuple[ItemKind, Address]:
        """What stays the same between two plans, even if a thread's agent gets other keys."""
        return self.kind, self.address.widened()

    @property
    def agent_ids(self) -> tuple[str, ...]:
        """Its own agent and its forks."""
        return (self.address.agent_id, *self.forks)

    @property
    def is_memory_namespace(self) -> bool:
        """Whether it stands for many memories."""
        return self.kind == "memory" and not self.address.key

    @property
    def is_memory_proposal(self) -> bool:
        """Whether it is a memory that is proposed, or that was and is now accepted or kept."""
        is_open = self.state in ("proposed", "selected", "kept")
        return self.kind == "memory" and is_open and bool(self.why)

    @property
    def has_leftover_notes(self) -> bool:
        """Whether it was erased by a user who had to leave notes that this one may erase."""
        return self.state == "erased" and bool(self.erased_before and self.notes.note_count)

    def contains(self, other: Address) -> bool:
        """Return whether erasing this item, with its forks, erases an address too."""
        if other.agent_id not in self.agent_ids:
            return False
        return self.address.in_agent(other.agent_id).contains(other)

    def erase_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments of the `client.erase` that erases this item."""
        # An erased thread is removed too, so that it is no longer listed. An agent of the store
        # stays, since the application goes on using it.
        removes_agent = self.address.is_whole_agent and self.kind != "memory"
        return self.address.erase_scope() | {"forks": True, "remove": removes_agent}

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that are set, as a JSON-compatible dict."""
        fields = {
            "name": self.name,
            "kind": self.kind,
            "agent_id": self.address.agent_id,
            "key": self.address.key,
            "prefix": self.address.prefix,
            "why": self.why,
            "group": self.group,
            "forks": list(self.forks),
            "other_writers": [user.condition for user in self.other_writers],
        }
        return {name: value for name, value in fields.items() if value}


def listed_agents(items: Iterable[Item]) -> set[str]:
    """Return the agents that are among some items, or are erased with one."""
    agent_ids: set[str] = set()
    for item in items:
        if item.address.covers_thread and item.kind != "keys":
            agent_ids.update(item.agent_ids)
    return agent_ids


def only_thread_in(agent_id: str) -> Address:
    """Return the address of a LangGraph thread without the other keys of its agent."""
    return Address(agent_id, prefix=THREAD_KEYS, is_thread_only=True)


def own_keys_in(agent_id: str, *, why: str = "") -> Item:
    """Return the proposal to erase the application's own keys in the agent of a thread."""
    return Item("keys", Address(agent_id), why=why, group=OWN_KEYS_GROUP, state="proposed")


def requests_of(thread: str) -> Item:
    """Return the item that stands for all recorded model requests of a thread."""
    return Item("requests", Address(thread, prefix=REQUESTS_PREFIX), group=REQUESTS_GROUP)


class Coverage:
    """The addresses that erasing some items would erase, for testing many with `in`.

    After an import, each of 100,000 memories is tested, so a test must not visit every item.
    """

    def __init__(self, items: Iterable[Item]) -> None:
        self._keys: set[Address] = set()
        self._ranges_by_agent: dict[str, list[Address]] = {}
        for item in items:
            for agent_id in item.agent_ids:
                address = item.address.in_agent(agent_id)
                if address.key:
                    self._keys.add(address)
                else:
                    self._ranges_by_agent.setdefault(agent_id, []).append(address)

    def __contains__(self, address: Address) -> bool:
        ranges = self._ranges_by_agent.get(address.agent_id, ())
        return address in self._keys or any(key_range.contains(address) for key_range in ranges)


def first_names(names: Sequence[str], shown: int = _NAMES_SHOWN, separator: str = ", ") -> str:
    """List the first few names, and count the others."""
    listed = separator.join(names[:shown])
    if len(names) > shown:
        listed += f" and {len(names) - shown:,} more"
    return listed


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """Places that may hold the customer's data, but could not be attributed or searched.

    Attributes:
        kind: Why not. See `gaps.py`.
        names: The threads, memories or agents.
        description: A phrase that says how many there are, and why they matter.
        advice: A sentence that says how to close the gap.
    """

    kind: GapKind
    names: tuple[str, ...]
    description: str
    advice: str

    @property
    def count(self) -> int:
        """The number that the operator accepts."""
        return len(self.names)

    @property
    def acceptance(self) -> str:
        """The text that accepts this gap at its present size, such as `no-user=1204`."""
        return f"{self.kind}={self.count}"

    @property
    def examples(self) -> str:
        """The first few names."""
        return first_names(self.names)
