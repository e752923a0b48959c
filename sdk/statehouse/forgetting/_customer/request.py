"""What to forget: who the customer is, and the operator's decisions."""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, get_args
from urllib.parse import unquote

from statehouse._values.text_matching import ONE_BYTE_NUMBERS, letters_and_digits
from statehouse.config import user_metadata
from statehouse.conversations import ids
from statehouse.conversations._threads.filters import ThreadFilter
from statehouse.errors import InvalidRequestError
from statehouse.forgetting._customer.items import Address, Gap, GapKind, Item

RUN_ID_PREFIX: Final = "forget-"

SEARCHED_CHARS_MAX: Final = 250
"""How much of a long id is searched for. That finds candidates, which are then compared exactly."""

_CHECK_CHARS_MAX: Final = 256
_WHOLE_NUMBER: Final = re.compile(r"\s*[-+]?[0-9]+\s*")
_FIELD_WITH_NUMBER: Final = re.compile(r"""[^\W\d]["']?\s*[:=]\s*-?[0-9]+\s*(?:[,})]|$)""")
"""As in `days: 30`, `days=30` or `{"days": 30}`."""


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


def customer_ids(thread_filter: ThreadFilter) -> set[str]:
    """Return the values in a filter that identify the customer."""
    return set(identifying_conditions(thread_filter).values())


def has_unique_id(thread_filter: ThreadFilter) -> bool:
    """Return whether a filter identifies the customer by an id that nobody else has."""
    return any(map(ids.is_unique, customer_ids(thread_filter)))


def names_customer(thread_filter: ThreadFilter, labels: Iterable[str]) -> bool:
    """Return whether the labels of a memory namespace identify a filter's customer.

    Any one of a user's ids does. Other metadata does so only as a whole: for
    `org=acme account=7`, the namespace `acme` may also hold that organization's other accounts.
    """
    own_ids = customer_ids(thread_filter)
    if user_conditions(thread_filter):
        return not own_ids.isdisjoint(labels)
    return bool(own_ids) and own_ids.issubset(labels)


def has_customers_id(thread_filter: ThreadFilter, memory: Address) -> bool:
    """Return whether the name of a memory or namespace of the store identifies the customer."""
    return names_customer(thread_filter, map(unquote, memory.name.split("/")))


def whole_customer(thread_filter: ThreadFilter) -> ThreadFilter:
    """Return a filter without any condition that may leave out threads of the customer.

    Any metadata beside the user is their tenant, but a unique id is one person in all tenants.
    """
    if has_unique_id(thread_filter):
        where = tuple(map("=".join, identifying_conditions(thread_filter).items()))
        return ThreadFilter(where=where)
    return without_narrowing(thread_filter)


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
        proposes_writers: Whether to propose the threads that wrote the selected memories.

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
    proposes_writers: bool = True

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

    def accepts(self, gap: Gap) -> bool:
        """Return whether the operator has accepted a gap, and it has not outgrown their count."""
        return gap.count <= self.accept.get(gap.kind, 0)

    def decision_name(self, proposal: Item) -> str:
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
            if agent.name in self.keep and not has_customers_id(self.filter, agent):
                return agent.name
            if agent.agent_id in self.keep:
                return agent.agent_id
        return proposal.group

    @property
    def customer_ids(self) -> set[str]:
        """The values in the filter that identify the customer."""
        return customer_ids(self.filter)

    @property
    def whole_filter(self) -> ThreadFilter:
        """The filter without any condition that may leave out threads of the customer."""
        return whole_customer(self.filter)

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
