"""What to forget, and the report of what is erased and what remains."""

import json
import re
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final, Literal, get_args
from urllib.parse import unquote

from statehouse._shared.suggestions import Target
from statehouse._values.text_matching import ONE_BYTE_NUMBERS, letters_and_digits
from statehouse.config import user_metadata
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.conversations.users import TENANT_NAMES, User
from statehouse.errors import InvalidRequestError
from statehouse.forgetting._customer.notes import NoteCounts
from statehouse.integrations._base.recorded_requests import REQUESTS_PREFIX
from statehouse.integrations.langgraph._format.layout import THREAD_KEYS
from statehouse.memories import store_layout
from statehouse.models.state import Model

RUN_ID_PREFIX: Final = "forget-"

ProgressCallback = Callable[[str], object]
"""Receives a line of text that describes the current step, and replaces the previous line."""

ItemKind = Literal["thread", "memory", "agent", "copy", "requests", "keys"]
ItemState = Literal["selected", "erased", "proposed", "shared", "kept", "failed"]
GapKind = Literal["no-user", "lost-link", "unsearched"]

LIMITS: Final = (
    "This covers one namespace. Names, backups, and text that your application copied"
    " elsewhere or still holds are not erased."
)
RUNNING_TURNS: Final = (
    "A turn that was running during the erasure may still record an erased memory in its model"
    " requests. Repeat this erasure once such turns have ended."
)
UNREADABLE: Final = "you may not read every agent in this namespace, so data may have been missed"

REQUESTS_GROUP: Final = "recorded-requests"
"""The name that decides all proposals of recorded requests at once."""
OWN_KEYS_GROUP: Final = "own-keys"
"""The name that decides all proposals of the application's own keys in LangGraph threads."""
THREADS_GROUP: Final = "threads"
"""The name that decides all threads that `Request.proposes_threads` proposes."""

SEARCHED_CHARS_MAX: Final = 250
"""How much of a long id is searched for. That finds candidates, which are then compared exactly."""

_CHECK_CHARS_MAX: Final = 256
_NAMES_SHOWN: Final = 5
_UUID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
_WHOLE_NUMBER: Final = re.compile(r"\s*[-+]?[0-9]+\s*")
_FIELD_WITH_NUMBER: Final = re.compile(r"""[^\W\d]["']?\s*[:=]\s*-?[0-9]+\s*(?:[,})]|$)""")
"""As in `days: 30`, `days=30` or `{"days": 30}`."""


def batched(names: Iterable[str], size: int) -> list[list[str]]:
    """Sort names, and split them into lists of at most `size`, one for each call."""
    ordered = sorted(names)
    return [ordered[start : start + size] for start in range(0, len(ordered), size)]


def user_conditions(thread_filter: ThreadFilter) -> dict[str, str]:
    """Return the metadata in a filter that names a user, such as `{"user_id": "u217"}`."""
    user_names = user_metadata()
    return {name: value for name, value in thread_filter.metadata.items() if name in user_names}


def identifying_conditions(thread_filter: ThreadFilter) -> dict[str, str]:
    """Return the metadata in a filter that identifies the customer: the user, or else all of it.

    For `user_id=u1 plan=free` that is `user_id=u1`, and for `account=7` it is `account=7`.
    """
    return user_conditions(thread_filter) or thread_filter.metadata


def other_conditions(thread_filter: ThreadFilter) -> dict[str, str]:
    """Return the metadata beside a filter's user, such as `{"plan": "free"}`. None without one."""
    identifying = identifying_conditions(thread_filter)
    return {name: text for name, text in thread_filter.metadata.items() if name not in identifying}


def tenant_conditions(thread_filter: ThreadFilter) -> dict[str, str]:
    """Return the tenants that tell a filter's user from others with that id. A UUID needs none."""
    others = {} if has_uuid(thread_filter) else other_conditions(thread_filter)
    return {name: value for name, value in others.items() if name in TENANT_NAMES}


def has_uuid(thread_filter: ThreadFilter) -> bool:
    """Return whether a filter identifies the customer by a UUID, which nobody else has."""
    return any(map(is_uuid, identifying_conditions(thread_filter).values()))


def is_uuid(customer_id: str) -> bool:
    """Return whether an id is a UUID, with or without hyphens."""
    return bool(_UUID.fullmatch(customer_id))


def is_serial(customer_id: str) -> bool:
    """Return whether an id is a number, which an order or an organization may have too."""
    return customer_id.isdecimal()


def without_narrowing(thread_filter: ThreadFilter) -> ThreadFilter:
    """Return a filter's metadata, or its tags if only those identify the customer."""
    if thread_filter.where:
        return ThreadFilter(where=thread_filter.where)
    return ThreadFilter(tag=thread_filter.tag)


@dataclass(frozen=True, slots=True)
class Request:
    """A customer's data, and the operator's decisions about it.

    Attributes:
        filter: The threads. If it is empty, no thread is selected.
        memories: Names of namespaces or items of the LangGraph store.
        include_shared: Whether to erase the threads that are shared with someone else.
        erase: The names or groups of the proposals that are accepted.
        keep: The names, groups or agents of the proposals that are declined, and shared threads.
        checks: Texts that must no longer occur. They are sent only to the node's search.
        accept: For each kind of `Gap`, how many unexamined places the operator accepts at most.
        erase_shared: The names of single shared threads to erase, each with the `Item.why` that the
            operator saw. One that is shared for another reason by now awaits a new decision.
        proposes_threads: Whether the filter's threads are only proposed, because the operator has
            named a memory namespace, and the filter was inferred from its name.

    Raises:
        InvalidRequestError: It selects nothing, or does not identify a customer.
    """

    filter: ThreadFilter
    memories: tuple[str, ...] = ()
    include_shared: bool = False
    erase: frozenset[str] = frozenset()
    keep: frozenset[str] = frozenset()
    checks: tuple[str, ...] = field(default=(), repr=False)
    accept: Mapping[str, int] = field(default_factory=dict)
    erase_shared: Mapping[str, str] = field(default_factory=dict)
    proposes_threads: bool = False

    def __post_init__(self) -> None:
        # A filter of only a framework, a status or a time would select every customer's threads.
        values = [*self.filter.metadata.values(), *self.filter.tag]
        names_customer = bool(values) and all(value.strip() for value in values)
        names_only_memories = bool(self.memories) and not self.filter
        if not (names_customer or names_only_memories):
            raise InvalidRequestError(
                "name the customer, with metadata such as user_id=u217 or a tag, and no empty"
                " value; nothing was erased"
            )
        for name in self.memories:
            # With an unset shell variable, memories/$USER_ID would select everyone's memories.
            if "" in name.split("/"):
                raise InvalidRequestError(
                    "the name of a memory is empty or has an empty part; nothing was erased"
                )
        if contradictions := self.erase & self.keep:
            raise InvalidRequestError(f"{min(contradictions)} has two decisions that contradict")
        for text in self.checks:
            _reject_unsearchable(text)
        if not set(self.accept).issubset(get_args(GapKind)):
            raise InvalidRequestError(
                f"only {', '.join(get_args(GapKind))} can be accepted; nothing was erased"
            )

    def accepts(self, gap: "Gap") -> bool:
        """Return whether the operator has accepted a gap, and it has not outgrown their count."""
        return gap.count <= self.accept.get(gap.kind, 0)

    def decision_name(self, proposal: "Item") -> str:
        """Return the name that decides a proposal: its own, its group's, or its kept agent's.

        The narrowest that is given decides. So `--erase memories/u1 --keep memories/u1/invoice`
        keeps the invoice, and `--keep orders --erase orders/7` erases that order.
        """
        for name in (proposal.name, proposal.group):
            if name in self.erase or name in self.keep:
                return name
        if proposal.kind == "memory":
            agent = Address(proposal.address.agent_id)
            # The store's agent `store/orders` is shown as `orders`. But to keep the namespace `u1`
            # because others wrote there is no decision about the customer's own memories in it.
            if agent.name in self.keep and not self.is_named_after_customer(agent):
                return agent.name
            if agent.agent_id in self.keep:
                return agent.agent_id
        return proposal.group

    @property
    def customer_ids(self) -> set[str]:
        """The values in the filter that identify the customer."""
        return set(identifying_conditions(self.filter).values())

    @property
    def has_serial_id(self) -> bool:
        """Whether one of `customer_ids` is a number."""
        return any(map(is_serial, self.customer_ids))

    @property
    def whole_filter(self) -> ThreadFilter:
        """The filter without any condition that may leave out threads of the customer."""
        conditions = tenant_conditions(self.filter) | identifying_conditions(self.filter)
        where = tuple(f"{name}={value}" for name, value in conditions.items())
        return without_narrowing(replace(self.filter, where=where))

    def names_customer(self, labels: tuple[str, ...]) -> bool:
        """Return whether the labels of a memory namespace identify the customer.

        Any one of a user's ids does. Other metadata does so only as a whole: for
        `org=acme account=7`, the namespace `acme` may also hold that organization's other accounts.
        """
        if user_conditions(self.filter):
            return not self.customer_ids.isdisjoint(labels)
        return bool(self.customer_ids) and self.customer_ids.issubset(labels)

    def is_named_after_customer(self, memory: "Address") -> bool:
        """Return whether the name of a memory or namespace of the store identifies the customer."""
        return self.names_customer(tuple(unquote(part) for part in memory.name.split("/")))

    @property
    def run_id(self) -> str:
        """A hash of the selection, by which a later attempt recognizes this request's erasures.

        It is stored in commits, so what enters it must not change between releases.
        """
        conditions = self.filter.query() or {"memories": sorted(self.memories)}
        metadata = sorted(conditions.pop("where", ()))
        tags = sorted(conditions.pop("tag", ()))
        selection = json.dumps([metadata, tags, *conditions.items()])
        return f"{RUN_ID_PREFIX}{sha256(selection.encode()).hexdigest()[:16]}"

    @property
    def may_store_run_id(self) -> bool:
        """Whether `run_id` is free of the checked texts.

        A run id is never erased. For `user_id=ada@example.com --check ada@example.com` it would let
        a reader confirm a guess of the very address that has to disappear.
        """
        if self.filter:
            return not self.mentions_check(str(self.filter))
        return not any(self.mentions_check(unquote(name)) for name in self.memories)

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


def _reject_unsearchable(text: str) -> None:
    """Raise InvalidRequestError for a text whose absence a search could not show.

    A graph's state is MessagePack, which stores a number without its digits. The node decodes it,
    but apart from the name of its field, and not if it is a single byte, which occurs in any data.
    """
    if not letters_and_digits(text) or len(text) > _CHECK_CHARS_MAX:
        raise InvalidRequestError(
            f"a text to check needs a letter or digit, and at most {_CHECK_CHARS_MAX} characters;"
            " nothing was erased"
        )
    is_one_byte_number = _WHOLE_NUMBER.fullmatch(text) and int(text) in ONE_BYTE_NUMBERS
    if is_one_byte_number or _FIELD_WITH_NUMBER.search(text):
        raise InvalidRequestError(
            "a check would miss a number from -32 to 127 in a graph's state, and any number"
            " together with the name of its field; check a longer number alone, or another text."
            " Nothing was erased"
        )


def parse_acceptances(texts: Iterable[str]) -> dict[str, int]:
    """Return `Request.accept`, given texts such as `no-user=1204`.

    Raises:
        InvalidRequestError: A text has no count. There is no way to accept any number.
    """
    counts = {}
    for text in texts:
        parts = re.fullmatch(r"([a-z-]+)=([0-9]{1,12})", text)
        if parts is None:
            raise InvalidRequestError(
                "accept a gap as KIND=COUNT, such as no-user=12, with the count that a preview"
                " showed; nothing was erased"
            )
        kind, count = parts.groups()
        counts[kind] = int(count)
    return counts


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
            labels, _ = store_layout.item_names(self.agent_id, f"{self.prefix}:", {})
            return store_layout.namespace_name(labels)
        if self.prefix and not self.is_thread_only:
            return f"{self.agent_id}/{self.prefix}"
        return self.agent_id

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


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedRequests(Model):
    """The recorded model requests of the threads that read some memories. See `requests.py`.

    Attributes:
        threads: The threads whose requests are erased, or in a preview would be.
        failures: For each thread whose requests remain, why they do.
        kept: The threads whose requests the operator has decided to keep.
        is_incomplete: Whether there may be further threads, which the caller may not read.
        namespace_has_recorded: Whether any thread of the namespace has recorded a request. If none
            has, the threads that read the memories were not looked for.
    """

    threads: tuple[str, ...] = ()
    failures: dict[str, str] = field(default_factory=dict)
    kept: tuple[str, ...] = ()
    is_incomplete: bool = False
    namespace_has_recorded: bool = False

    @property
    def summary(self) -> str:
        """A phrase that counts `threads`, and names the first few."""
        return (
            f"the recorded model requests of {len(self.threads):,} thread(s) that may quote an"
            f" erased memory ({first_names(self.threads)}); their conversations stay"
        )

    def without(self, threads: Container[str]) -> "RecordedRequests":
        """Return the same, except for some threads."""
        return replace(
            self,
            threads=tuple(name for name in self.threads if name not in threads),
            failures={name: why for name, why in self.failures.items() if name not in threads},
        )


def first_names(names: Sequence[str], shown: int = _NAMES_SHOWN) -> str:
    """List the first few names, and count the others."""
    listed = ", ".join(names[:shown])
    if len(names) > shown:
        listed += f" and {len(names) - shown:,} more"
    return listed


def describe_threads_left(count: int) -> str:
    """Return a sentence about `Report.threads_left`."""
    return (
        f"The filter leaves {count:,} other thread(s) with this id, so this may not be the whole"
        " customer."
    )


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
        """A phrase that says which texts are where, without quoting them."""
        numbers = ", ".join(str(number) for number in self.texts)
        return f"text {numbers} is in {', '.join(self.places)}"


@dataclass(frozen=True, slots=True)
class Check(Model):
    """The result of searching all history for the request's texts.

    Attributes:
        findings: Where they remain.
        unsearched: The names of the threads, memories and agents that have `encrypted` versions.
        encrypted: The versions that could not be searched, being encrypted or compressed.
        embedded: The versions that were searched, except for images or other binary data in them.
        is_limited: Whether the caller may not read every agent.
        is_in_selection: In a preview, whether a text is in what would be erased. Such places are
            no `findings`.
        is_trimmed: Whether retention has trimmed any history, which cannot be searched.
        in_lasting_notes: The kinds of notes that have a text and cannot be erased, in words.
    """

    findings: tuple[Finding, ...]
    unsearched: tuple[str, ...]
    encrypted: int
    embedded: int
    is_limited: bool
    is_in_selection: bool = False
    is_trimmed: bool = False
    in_lasting_notes: tuple[str, ...] = ()

    @property
    def summary(self) -> str:
        """One or two sentences that say what was searched, and the result."""
        history = "the kept history" if self.is_trimmed else "all history"
        scope = "what you may read" if self.is_limited else history
        if self.encrypted:
            scope += f", except {self.encrypted:,} encrypted value(s)"
        count = len(self.findings)
        if not self.is_in_selection:
            result = f"found in {count:,} place(s)" if count else "not found"
        elif count:
            result = f"found in what would be erased, and in {count:,} other place(s)"
        else:
            result = "in what would be erased, and found nowhere else"
        summary = f"Searched {scope}: {result}."
        if self.embedded:
            summary += (
                f" Images and other binary data in {self.embedded:,} value(s) were not searched."
            )
        return summary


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


@dataclass(frozen=True, slots=True)
class Report:
    """The state of a request, as read from the cluster.

    Attributes:
        request: The request.
        items: All that was found, in the order in which it was found.
        unknown: Why something may be missing from `items`, where that cannot be counted.
        gaps: What could not be attributed or searched. None of them is empty.
        unlinked: The memories that were written outside any thread, and are not in `items`.
        imported_for_others: How many imported memories are named after other known users.
        written_by_others: The memories that have the customer's id in their name, and are not in
            `items` because another customer wrote them under their own id.
        threads_left: How many threads have the customer's id, but fail another condition of the
            filter. Those of other tenants do not count.
        requests: Those of the threads that read the erased or selected memories. Their failures
            are in `items` too.
        check: None if no text was searched.
        waiting: The members that have not confirmed that they cleared their disks.
        may_be_mistyped: Whether the filter matches no thread, although the customer may have some.
        lacks_tenant: See `Identity`.
        wrote_in_tenant: See `Identity`.
        examined_at: The last commit before it was read.
        purge_deadline_days: Within how many days trimmed history leaves a node's files, or 0 if it
            has no deadline. None if retention has never trimmed anything.
        target: The cluster and the namespace, for the commands that it suggests.
    """

    request: Request
    items: tuple[Item, ...]
    unknown: tuple[str, ...] = ()
    gaps: tuple[Gap, ...] = ()
    unlinked: tuple[str, ...] = ()
    imported_for_others: int = 0
    written_by_others: tuple[str, ...] = ()
    threads_left: int = 0
    requests: RecordedRequests = field(default_factory=RecordedRequests)
    check: Check | None = None
    waiting: tuple[str, ...] = ()
    may_be_mistyped: bool = False
    lacks_tenant: bool = False
    wrote_in_tenant: bool = False
    examined_at: int = 0
    purge_deadline_days: int | None = None
    target: Target = field(default_factory=Target)

    def with_unknown(self, text: str) -> "Report":
        """Return the report with one more reason why something may be missing, unless it has it."""
        if text in self.unknown:
            return self
        return replace(self, unknown=(*self.unknown, text))

    def with_gap(self, gap: Gap) -> "Report":
        """Return the report with one more gap, unless that is empty."""
        return replace(self, gaps=(*self.gaps, gap)) if gap.count else self

    def having(self, *states: ItemState) -> list[Item]:
        """Return the items in some states."""
        return [item for item in self.items if item.state in states]

    def groups(self, *states: ItemState) -> dict[str, list[Item]]:
        """Return the items in some states, by the name that decides about them together."""
        groups: dict[str, list[Item]] = {}
        for item in self.having(*states):
            groups.setdefault(item.group or item.name, []).append(item)
        return groups

    @property
    def notes(self) -> NoteCounts:
        """The notes that are yet to be erased, and those of selected or erased items that stay."""
        items = self.having("selected", "erased")
        # A fork may be an item of its own too.
        in_forks = {item.address.in_agent(fork) for item in items for fork in item.forks}
        return NoteCounts.total(item.notes for item in items if item.address not in in_forks)

    @property
    def accepted_gaps(self) -> list[Gap]:
        """The gaps that the operator has accepted."""
        return [gap for gap in self.gaps if self.request.accepts(gap)]

    @property
    def open_gaps(self) -> list[Gap]:
        """The gaps that fail the request."""
        return [gap for gap in self.gaps if not self.request.accepts(gap)]

    @property
    def is_complete(self) -> bool:
        """Whether the request has succeeded for the whole customer, and a check confirms it.

        Without a check, success shows only that the items which were found are erased.
        """
        return self.check is not None and self.covers_customer and not self.problems

    @property
    def covers_customer(self) -> bool:
        """Whether it is about all of a customer's data, and not some threads or memories."""
        has_kept_thread = any(item.kind == "thread" for item in self.having("kept"))
        is_only_folder = self.request.proposes_threads and has_kept_thread
        return bool(self.request.filter) and not (is_only_folder or self.narrowing_summary)

    @property
    def narrowing_summary(self) -> str:
        """A sentence that says what the filter leaves of the customer. Empty if it cannot."""
        if self.threads_left:
            return describe_threads_left(self.threads_left)
        if self.request.filter != without_narrowing(self.request.filter):
            return "The filter leaves 0 other threads now, but does not ask for the whole customer."
        return ""

    @property
    def check_summary(self) -> str:
        """A sentence that says which search was made, if any."""
        return self.check.summary if self.check else "No text was searched."

    @property
    def trimmed_summary(self) -> str:
        """Sentences about the history that retention has trimmed. Empty if there is none."""
        days = self.purge_deadline_days
        if days is None:
            return ""
        fate = f"It leaves a running node's files within {days} day(s) of being trimmed"
        if not days:
            fate = "It may stay in the nodes' files indefinitely, because they do not purge it"
        return f"What retention has trimmed cannot be searched or erased. {fate}."

    @property
    def unlinked_summary(self) -> str:
        """Sentences about the memories that only their names attribute. Empty without any."""
        evidence = "their names and the checked texts" if self.check else "their names"
        sentences = []
        if self.unlinked:
            sentences.append(
                f"{len(self.unlinked):,} memory item(s) were written outside any thread, so only"
                f" {evidence} could show that they are this customer's."
            )
        if self.imported_for_others:
            sentences.append(
                f"{self.imported_for_others:,} imported memory item(s) are taken to be other"
                f" users', judging only by {evidence}."
            )
        if self.written_by_others:
            sentences.append(
                f"{len(self.written_by_others):,} memory item(s), such as"
                f" {self.written_by_others[0]}, have this customer's id in their name, but are"
                " taken to belong to other users, who wrote them under their own id. If they are"
                " this customer's, name their namespace as the memories to erase."
            )
        return " ".join(sentences)

    @property
    def warnings(self) -> list[str]:
        """Sentences about what may come back after the erasure, even if it has succeeded."""
        # The customer's own runs are stopped, and others rarely read what is named after them. A
        # shared memory such as `cases/17` may be in the prompt of anyone's running turn.
        has_erased_shared_memory = any(
            item.address.is_in_store and not self.request.is_named_after_customer(item.address)
            for item in self.having("erased")
        )
        if has_erased_shared_memory and self.requests.namespace_has_recorded:
            return [RUNNING_TURNS]
        return []

    @property
    def problems(self) -> list[str]:
        """After `forget`: why the request has not succeeded. Empty if it has."""
        problems = []
        if selected := self.having("selected"):
            problems.append(
                f"{len(selected):,} item(s) were written after the preview, or are no longer"
                " shared; repeat the request"
            )
        return problems + self.expected_problems

    @property
    def expected_problems(self) -> list[str]:
        """The problems that erasing the selected items would not solve."""
        problems = []
        if self.may_be_mistyped:
            problems.append(self._no_match_problem())
        if failed := self.having("failed"):
            problems.append(f"{len(failed):,} item(s) could not be erased")
        if undecided := self.having("proposed", "shared"):
            problems.append(f"{len(undecided):,} proposal(s) or shared thread(s) are undecided")
        if self.waiting:
            problems.append(f"the disks of {', '.join(self.waiting)} are not yet purged")
        if self.check and self.check.findings:
            problems.append("a checked text remains")
            problems += [f"a checked text is in {why}" for why in self.check.in_lasting_notes]
        for gap in self.open_gaps:
            if gap.kind in self.request.accept:
                accepted_count = self.request.accept[gap.kind]
                problems.append(f"{gap.description}; only {accepted_count:,} were accepted")
            else:
                problems.append(gap.description)
        problems.extend(self.unknown)
        return problems

    @property
    def has_thread(self) -> bool:
        """Whether the request has led to a thread, even one that is shared or erased by now."""
        chosen = self.having("selected", "erased", "failed")
        has_shared_item = any(item.is_shared for item in self.items)
        return has_shared_item or any(item.kind == "thread" for item in chosen)

    def _no_match_problem(self) -> str:
        if self.request.may_store_run_id:
            return (
                f"no thread matches {self.request.filter}; check the filter, or leave it out to"
                " erase only the memories that you name"
            )
        erasures = self.target._replace(namespace=None).command("erasures")
        return (
            "no thread matches. The filter has a checked text, so it is not recorded, and"
            " an earlier erasure cannot be told from a mistyped filter. If an earlier run"
            f" exited with 0, it was complete; `{erasures}` lists what it erased,"
            " with its reason. Otherwise check the filter, and pass any memories that it left"
            " as --memories"
        )

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-compatible dict, with a list of items for each state."""
        document: dict[str, Any] = {}
        for state in get_args(ItemState):
            document[state] = [item.to_dict() for item in self.having(state)]
        document["unknown"] = list(self.unknown)
        document["gaps"] = [
            {
                "kind": gap.kind,
                "count": gap.count,
                "names": list(gap.names),
                "is_accepted": self.request.accepts(gap),
            }
            for gap in self.gaps
        ]
        document["unlinked"] = list(self.unlinked)
        document["imported_for_others"] = self.imported_for_others
        document["written_by_others"] = list(self.written_by_others)
        document["threads_left"] = self.threads_left
        document["recorded_requests"] = list(self.requests.threads)
        document["check"] = self.check.to_dict() if self.check else None
        document |= self.notes._asdict()
        document["trimmed"] = self.trimmed_summary
        document["waiting"] = list(self.waiting)
        document["warnings"] = self.warnings
        return document
