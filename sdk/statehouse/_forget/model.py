"""What to forget, and the report of what is erased and what remains."""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import unquote

from statehouse._text_matching import letters_and_digits
from statehouse.config import user_metadata
from statehouse.conversations.filters import ThreadFilter
from statehouse.errors import InvalidRequestError
from statehouse.integrations.langgraph import store_layout
from statehouse.models.state import Model

Progress = Callable[[str], object]
"""Receives a line of text that replaces the previous one."""

Kind = Literal["thread", "memory", "agent", "copy"]
State = Literal["selected", "erased", "proposed", "shared", "kept", "failed"]

LIMITS: Final = (
    "This covers one namespace. Names, reasons, backups, and text that your application copied"
    " elsewhere are not erased."
)
UNREADABLE: Final = "you may not read every agent in this namespace, so data may have been missed"

LOST_WRITERS: Final = (
    "retention may have removed threads of this customer whose memories name no user; search for"
    " those by checking a text"
)

_CHECK_CHARS_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class Request:
    """A customer's data, and the operator's decisions about it.

    Attributes:
        filter: The threads. If it is empty, no thread is selected.
        memories: Names of namespaces or items of the LangGraph store.
        include_shared: Whether to erase the threads that are shared with someone else.
        erase: The names or groups of the proposals that are accepted.
        keep: The names or groups of the proposals and shared threads that are declined.
        checks: Texts that must no longer occur. They are sent only to the node's search.

    Raises:
        InvalidRequestError: It selects nothing, or does not identify a customer.
    """

    filter: ThreadFilter
    memories: tuple[str, ...] = ()
    include_shared: bool = False
    erase: frozenset[str] = frozenset()
    keep: frozenset[str] = frozenset()
    checks: tuple[str, ...] = field(default=(), repr=False)

    def __post_init__(self) -> None:
        values = [*self.filter.metadata.values(), *self.filter.tag]
        if (self.filter or not self.memories) and not (values and all(map(str.strip, values))):
            raise InvalidRequestError(
                "say whom to forget, with metadata such as user_id=u217 or a tag, and no empty"
                " value; nothing was erased"
            )
        # With an unset shell variable, memories/$USER_ID would select everyone's memories.
        if not all(all(name.split("/")) for name in self.memories):
            raise InvalidRequestError(
                "the name of a memory is empty or has an empty part; nothing was erased"
            )
        if both := self.erase & self.keep:
            raise InvalidRequestError(f"{min(both)} cannot be both erased and kept")
        if not all(letters_and_digits(t) and len(t) <= _CHECK_CHARS_MAX for t in self.checks):
            raise InvalidRequestError(
                f"a text to check needs a letter or digit, and at most {_CHECK_CHARS_MAX}"
                " characters; nothing was erased"
            )

    @property
    def user(self) -> dict[str, str]:
        """The conditions of the filter that name a user."""
        names = user_metadata()
        return {name: value for name, value in self.filter.metadata.items() if name in names}

    @property
    def identity(self) -> dict[str, str]:
        """The conditions that identify the customer: the user, or else all metadata."""
        return self.user or self.filter.metadata

    @property
    def run_id(self) -> str:
        """Marks the erasures if `is_marked`, so that a later attempt recognizes them."""
        conditions = self.filter.query() or {"memories": sorted(self.memories)}
        labels = [sorted(conditions.pop(name, ())) for name in ("where", "tag")]
        digest = sha256(json.dumps([*labels, *conditions.items()]).encode()).hexdigest()
        return f"forget-{digest[:16]}"

    @property
    def is_marked(self) -> bool:
        """False if `run_id`, which is never erased, would be a hash of one of `checks`."""
        hashed = [str(self.filter)] if self.filter else map(unquote, self.memories)
        return not any(map(self.mentions_check, hashed))

    def mentions_check(self, text: str) -> bool:
        """Return whether a text contains one of `checks`, whatever its case and punctuation."""
        return any(letters_and_digits(check) in letters_and_digits(text) for check in self.checks)

    def check_reason(self, reason: str, actor: str) -> None:
        """Raise InvalidRequestError if the erasures would themselves store one of `checks`."""
        if self.mentions_check(reason) or self.mentions_check(actor):
            raise InvalidRequestError(
                "the reason and the actor are kept permanently, so they must not contain a text to"
                " check; nothing was erased"
            )


class Address(NamedTuple):
    """An agent, or in it one key or the keys with a prefix."""

    agent_id: str
    key: str = ""
    prefix: str = ""

    @property
    def name(self) -> str:
        """Its name in the console and the CLI."""
        if self.key:
            return store_layout.memory_name(self.agent_id, self.key)
        if self.agent_id.startswith(store_layout.AGENTS):
            labels, _ = store_layout.item_names(self.agent_id, f"{self.prefix}:", {})
            return store_layout.namespace_name(labels)
        return "/".join(filter(None, (self.agent_id, self.prefix)))

    def contains(self, other: "Address") -> bool:
        """Return whether erasing this erases the other too."""
        if self.key:
            return self == other
        return self.agent_id == other.agent_id and (other.key or other.prefix).startswith(
            self.prefix
        )


@dataclass(frozen=True, slots=True)
class Item:
    """Something that holds, or may hold, the customer's data.

    Attributes:
        kind: `agent` if it has the customer's attributes but is no thread, and `copy` if a fork or
            a merge may have copied values to or from it.
        address: Where it is stored.
        why: Why it is proposed, or why it is not erased.
        group: The customer's memory namespace that it is in, if any. One decision covers a group.
        state: `selected` if it is yet to be erased. `proposed` and `shared` await a decision.
        forks: The agents in which the same keys are erased with it.
        key_count: The keys that have a value at some point in history, also in those forks.
    """

    kind: Kind
    address: Address
    why: str = ""
    group: str = ""
    state: State = "selected"
    forks: tuple[str, ...] = ()
    key_count: int = 0

    @property
    def name(self) -> str:
        """Its name in the console and the CLI."""
        return self.address.name

    def contains(self, other: Address) -> bool:
        """Return whether erasing this item erases an address too."""
        agents = (self.address.agent_id, *self.forks)
        return other.agent_id in agents and self.address._replace(agent_id=other.agent_id).contains(
            other
        )

    def becomes(self, state: State, why: str | None = None) -> "Item":
        """Return the item in another state."""
        return replace(self, state=state, why=self.why if why is None else why)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that are set, as a JSON-compatible dict."""
        fields = {"name": self.name, "kind": self.kind, **self.address._asdict()}
        details = {"why": self.why, "group": self.group, "forks": list(self.forks)}
        return {name: value for name, value in (fields | details).items() if value}


@dataclass(frozen=True, slots=True)
class Finding(Model):
    """A thread, memory or agent in which a checked text remains.

    Attributes:
        name: Its name, which may itself contain the text.
        agent_id: Its agent.
        key: The key of a memory. Empty for anything else.
        places: Where the text is, in words.
        texts: Which of the texts are there, counted from 1.
    """

    name: str
    agent_id: str
    key: str
    places: tuple[str, ...]
    texts: tuple[int, ...]

    @property
    def summary(self) -> str:
        """Says what is where, without quoting it."""
        return f"text {', '.join(map(str, self.texts))} is in {', '.join(self.places)}"


@dataclass(frozen=True, slots=True)
class Check(Model):
    """The result of searching all history for the request's texts.

    Attributes:
        findings: Where they remain.
        encrypted: The versions that could not be searched, being encrypted or compressed.
        embedded: The versions that were searched, except for images or other binary data in them.
        is_limited: Whether the caller may not read every agent.
    """

    findings: tuple[Finding, ...]
    encrypted: int
    embedded: int
    is_limited: bool

    @property
    def summary(self) -> str:
        """Says what was searched, and the result."""
        scope = "what you may read" if self.is_limited else "all history"
        scope += f", except {self.encrypted:,} encrypted value(s)" if self.encrypted else ""
        result = f"found in {len(self.findings):,} place(s)" if self.findings else "not found"
        binary = f" Images and other binary data in {self.embedded:,} value(s) were not searched."
        return f"Searched {scope}: {result}.{binary if self.embedded else ''}"


@dataclass(frozen=True, slots=True)
class Report:
    """The state of a request, as read from the cluster.

    Attributes:
        request: The request.
        items: All that was found, in the order in which it was found.
        unknown: Why something may be missing from `items`.
        check: None if no text was searched.
        waiting: The members that have not confirmed that they cleared their disks.
    """

    request: Request
    items: tuple[Item, ...]
    unknown: tuple[str, ...] = ()
    check: Check | None = None
    waiting: tuple[str, ...] = ()

    def having(self, *states: State) -> list[Item]:
        """Return the items in some states."""
        return [item for item in self.items if item.state in states]

    def groups(self, *states: State) -> dict[str, list[Item]]:
        """Return the items in some states, by the name that decides about them together."""
        groups: dict[str, list[Item]] = {}
        for item in self.having(*states):
            groups.setdefault(item.group or item.name, []).append(item)
        return groups

    @property
    def check_summary(self) -> str:
        """Says which search was made, if any."""
        return self.check.summary if self.check else "No text was searched."

    @property
    def problems(self) -> list[str]:
        """After `forget`: why the request is not complete. Empty if it is."""
        return list(self._problems())

    def _has_match(self) -> bool:
        """Return whether the filter has found the customer, and so is not mistyped."""
        request, chosen = self.request, self.having("selected", "erased", "failed")
        if self.having("shared") or any(item.kind == "thread" for item in chosen):
            return True
        # The threads may have expired. Only a user's id also finds memories, and those that the
        # request names would have been selected with any filter.
        by_user = ThreadFilter(where=tuple(map("=".join, request.user.items())))
        if not self.check or request.filter.query() != by_user.query():
            return False
        ids = set(request.user.values())
        return any(
            item.name not in request.memories or ids & set(map(unquote, item.name.split("/")))
            for item in chosen
        )

    def _problems(self) -> Iterator[str]:
        if self.request.filter and not self._has_match():
            yield (
                f"no thread matches {self.request.filter}; check the filter, or leave it out to"
                " erase only the memories that you name"
                if self.request.is_marked
                else "no thread matches. The filter has a checked text, so it is not recorded, and"
                " an earlier erasure cannot be told from a mistyped filter. If an earlier run"
                " exited with 0, it was complete; `statehousectl erasures` lists what it erased,"
                " with its reason. Otherwise check the filter, and pass any memories that it left"
                " as --memories"
            )
        if count := len(self.having("selected")):
            yield f"{count:,} item(s) were written after the preview; repeat the request"
        if count := len(self.having("failed")):
            yield f"{count:,} item(s) could not be erased"
        if count := len(self.having("proposed", "shared")):
            yield f"{count:,} proposal(s) or shared thread(s) are undecided"
        if self.waiting:
            yield f"the disks of {', '.join(self.waiting)} are not yet purged"
        if self.check and self.check.findings:
            yield "a checked text remains"
        if self.check and self.check.encrypted:
            yield "encrypted values could not be checked"
        yield from self.unknown

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-compatible dict, with a list of items for each state."""
        states: tuple[State, ...] = ("selected", "erased", "proposed", "shared", "kept", "failed")
        return {state: [item.to_dict() for item in self.having(state)] for state in states} | {
            "unknown": list(self.unknown),
            "check": self.check and self.check.to_dict(),
            "waiting": list(self.waiting),
        }
