"""Searches all history for the texts that the operator knows, such as an email address.

The search uses no label and no link between threads and memories, so it also finds what the plan
would miss. `search` asks the node. The plan proposes what it found, and `summarize` reports it.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from statehouse._forget.model import Address, Check, Finding, Item, ProgressCallback
from statehouse.conversations.clients import Client, each
from statehouse.integrations.langgraph.store_layout import is_memory
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.models.text_matches import TextPlace, Unsearchable

_PLACE_DESCRIPTIONS: Final = {
    "value": "a value",
    "attachment": "an attachment",
    "attributes": "its metadata",
    "agent": "its name",
    "key": "the name of a key",
    "record": "a label or another system record",
    "commit": "the reason or other metadata of a commit",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Occurrence:
    """One of the texts, in any version of one place.

    Attributes:
        address: The key, or the agent if the place belongs to no key.
        place: Which part has the text.
        text_number: Which text it is, counted from 1.
        is_inherited: Whether the agent is a fork that only reads this from an ancestor.
    """

    address: Address
    place: TextPlace
    text_number: int
    is_inherited: bool

    @property
    def is_erasable(self) -> bool:
        """False for names, system records and the metadata of commits, which an erasure leaves."""
        return self.place in ("value", "attachment", "attributes")


@dataclass(slots=True)
class SearchResult:
    """What one search of all history met.

    Attributes:
        occurrences: Where the texts are.
        unsearchable: The versions that could not be searched, or only in part.
        is_limited: Whether the caller may not read every agent.
    """

    occurrences: set[Occurrence] = field(default_factory=set)
    unsearchable: set[Unsearchable] = field(default_factory=set)
    is_limited: bool = False


async def search(client: Client, texts: Sequence[str], progress: ProgressCallback) -> SearchResult:
    """Search for texts, ignoring case and punctuation. Without texts, the node is not asked."""
    result = SearchResult()
    searched_count = 0
    for batch_start in range(0, len(texts), SEARCH_TEXTS_MAX):
        batch = texts[batch_start : batch_start + SEARCH_TEXTS_MAX]
        async for page in each(client.find_text(batch, history=True, ignore_punctuation=True)):
            searched_count += page.searched
            progress(f"Searching for the texts: {searched_count:,} versions and commits")
            if page.is_limited:
                result.is_limited = True
            result.unsearchable.update(page.unsearchable)
            for match in page.matches:
                for index in match.texts:
                    occurrence = Occurrence(
                        address=Address(match.agent_id, key=match.key),
                        place=match.place,
                        text_number=batch_start + index + 1,
                        is_inherited=match.is_inherited,
                    )
                    result.occurrences.add(occurrence)
    return result


def summarize(result: SearchResult, *, assume_erased: Sequence[Item] = ()) -> Check:
    """Group a search's result by thread and memory.

    Args:
        result: The result.
        assume_erased: For a preview, the items to treat as if they were erased already.
    """

    def would_be_erased(address: Address) -> bool:
        return any(item.contains(address) for item in assume_erased)

    remaining: defaultdict[Address, list[Occurrence]] = defaultdict(list)
    for occurrence in result.occurrences:
        if occurrence.is_erasable and would_be_erased(occurrence.address):
            continue
        if occurrence.place == "key":
            # A text in the name of a key could not be located by its agent alone.
            remaining[occurrence.address].append(occurrence)
        else:
            remaining[_memory_or_agent(occurrence.address)].append(occurrence)

    unsearched = set()
    encrypted_count = embedded_count = 0
    for version in result.unsearchable:
        address = Address(version.agent_id, key=version.key)
        if would_be_erased(address):
            continue
        if version.reason == "embedded":
            embedded_count += 1
        else:
            encrypted_count += 1
            unsearched.add(_memory_or_agent(address))

    return Check(
        findings=tuple(finding_of(address, remaining[address]) for address in sorted(remaining)),
        unsearched=tuple(_name_of(address) for address in sorted(unsearched)),
        encrypted=encrypted_count,
        embedded=embedded_count,
        is_limited=result.is_limited,
    )


def finding_of(address: Address, occurrences: Iterable[Occurrence]) -> Finding:
    """Describe the occurrences in one thread, memory or agent."""
    places, text_numbers = set(), set()
    for occurrence in occurrences:
        places.add(_PLACE_DESCRIPTIONS.get(occurrence.place, occurrence.place))
        text_numbers.add(occurrence.text_number)
    return Finding(
        name=_name_of(address),
        agent_id=address.agent_id,
        key=address.key,
        places=tuple(sorted(places)),
        texts=tuple(sorted(text_numbers)),
    )


def _memory_or_agent(address: Address) -> Address:
    """Return what a key is reported under. A thread's keys mean nothing to the operator."""
    if is_memory(address.agent_id, address.key):
        return address
    return Address(address.agent_id)


def _name_of(address: Address) -> str:
    return address.name if address.key else address.agent_id
