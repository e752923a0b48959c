"""Searches all history for the texts that the operator knows, such as an email address.

The search uses no label and no link between threads and memories, so it also finds what the plan
would miss. A `Search` asks the node. The plan proposes what it found, and `summarize` reports it.

A stored version never gains a text, so all history has to be read only once for a request. To be up
to date again, it is enough to search the places that had a text, and whatever was committed since.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any, Final

from statehouse import AsyncStatehouse
from statehouse._values.text_matching import letters_and_digits
from statehouse.forgetting._customer.items import Address, Coverage, Item, batched, only_thread_in
from statehouse.forgetting._customer.notes import WHY_A_NOTE_STAYS
from statehouse.forgetting._customer.report import Check, Finding, ProgressCallback
from statehouse.limits import SEARCH_AGENTS_MAX, SEARCH_TEXTS_MAX
from statehouse.memories.store_layout import is_memory
from statehouse.models.attributes import ATTRIBUTES_KEY
from statehouse.models.text_matches import TextMatch, TextMatches, TextPlace, Unsearchable

_NUMBER: Final = re.compile(r"e*[0-9][0-9e]*")
"""What the node takes for a part of a number, such as `1.5e3` without its punctuation."""

_PLACE_DESCRIPTIONS: Final = {
    "value": "a value",
    "attachment": "an attachment",
    "attributes": "its metadata",
    "agent": "its name",
    "key": "the name of a key",
    "record": "a label or another system record",
    "commit": "metadata of a commit that no erasure removes",
}
_NOTE_DESCRIPTIONS: Final = WHY_A_NOTE_STAYS | {
    "erasable": "the reason, actor or extra of a commit"
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Occurrence:
    """One of the texts, in any version of one place.

    Attributes:
        address: The key, or the agent if the place belongs to no key.
        place: Which part has the text.
        text_number: Which text it is, counted from 1.
        is_inherited: Whether the agent is a fork that only reads this from an ancestor.
        note: As in `TextMatch`.
        commit_ts: The commit of a note.
        written: What the commit of an erasable note wrote. Erasing any of it erases the note.
    """

    address: Address
    place: TextPlace
    text_number: int
    is_inherited: bool
    note: str = ""
    commit_ts: int = 0
    written: frozenset[Address] = frozenset()

    @property
    def is_erasable(self) -> bool:
        """False for names, system records and some metadata of commits, which an erasure leaves."""
        return self.place in ("value", "attachment", "attributes") or self.note == "erasable"

    def is_covered_by(self, coverage: Coverage) -> bool:
        """Return whether it is at an address that some items cover."""
        if self.place == "attributes":
            return only_thread_in(self.address.agent_id) in coverage
        return self.address in coverage or any(address in coverage for address in self.written)

    def is_leftover_of(self, items: Iterable[Item]) -> bool:
        """Return whether it is a note that goes when the erasures of some items are repeated."""
        return self.note == "erasable" and any(
            self.commit_ts < item.erased_before and self.is_covered_by(Coverage([item]))
            for item in items
            if item.has_leftover_notes
        )


@dataclass(slots=True)
class SearchResult:
    """What one search of all history met.

    Attributes:
        occurrences: Where the texts are.
        unsearchable: The versions that could not be searched, or only in part.
        is_limited: Whether the caller may not read every agent.
        through: It covers the commits up to this one, and perhaps some later ones.
    """

    occurrences: set[Occurrence] = field(default_factory=set)
    unsearchable: set[Unsearchable] = field(default_factory=set)
    is_limited: bool = False
    through: int = 0

    def add_unsearchable(self, version: Unsearchable) -> None:
        """Count a version once, even if it was replaced between two searches that met it."""
        self.unsearchable.add(replace(version, is_current=False))

    def only(self, numbers: Sequence[int]) -> "SearchResult":
        """Return the result for the texts with these numbers, which are counted from 1 again."""
        new_numbers = defaultdict(list)
        for new_number, number in enumerate(numbers, start=1):
            new_numbers[number].append(new_number)
        occurrences = set()
        for occurrence in self.occurrences:
            for new_number in new_numbers.get(occurrence.text_number, ()):
                occurrences.add(replace(occurrence, text_number=new_number))
        return replace(self, occurrences=occurrences)


def has_number(texts: Iterable[str]) -> bool:
    """Return whether a text is a number. A search for one counts every pickle as unsearchable."""
    return any(_NUMBER.fullmatch(letters_and_digits(text)) for text in texts)


class Search:
    """A search that the previews and the proof of some requests share. It keeps no text."""

    def __init__(self) -> None:
        self._location = ("", "")
        self._numbers: dict[bytes, int] = {}
        """The number of each text in `_result`, by its digest."""
        self._had_number = False
        self._result = SearchResult()

    async def run(
        self,
        client: AsyncStatehouse,
        texts: Sequence[str],
        progress: ProgressCallback,
        *,
        erased: Collection[Address] = (),
    ) -> SearchResult:
        """Return where texts are now, ignoring case and punctuation.

        Args:
            client: The client.
            texts: Without any, the node is not asked. With one that the last run lacked, the search
                starts anew.
            progress: Receives the current step.
            erased: What was erased since the last run. Unsearchable values are looked at again
                only there and in forks, because every thread may have some.
        """
        if not texts:
            return SearchResult()
        head = await client.head()
        location = head.cluster_id, client.namespace
        digests = [sha256(text.encode(errors="surrogatepass")).digest() for text in texts]
        reader = _Reader(client, texts, progress, SearchResult(through=head.commit_ts))
        is_known = location == self._location and self._numbers.keys() >= set(digests)
        # A limited search is repeated, since the caller may have been given the permission.
        if is_known and not self._result.is_limited and has_number(texts) == self._had_number:
            earlier = self._result.only([self._numbers[digest] for digest in digests])
            await reader.update(earlier, erased)
        else:
            await reader.read(prefer_follower=True)
        self._location, self._result, self._had_number = location, reader.result, has_number(texts)
        self._numbers = {digest: number for number, digest in enumerate(digests, start=1)}
        return reader.result


@dataclass(slots=True)
class _Reader:
    """Adds what the node finds to one result."""

    client: AsyncStatehouse
    texts: Sequence[str] = field(repr=False)
    progress: ProgressCallback
    result: SearchResult
    searched_count: int = 0

    async def update(self, earlier: SearchResult, erased: Collection[Address]) -> None:
        """Search what may have changed since an earlier result, and take over the rest."""
        places, notes = set(), []
        for occurrence in earlier.occurrences:
            if occurrence.note in ("erasable", "denied"):  # Another user may have erased either.
                notes.append(occurrence)
            elif occurrence.is_erasable:
                places.add(_memory_or_agent(occurrence.address))
            else:
                self.result.occurrences.add(occurrence)
        was_erased = Coverage(Item("agent", address) for address in erased)
        for version in earlier.unsearchable:
            address = Address(version.agent_id, key=version.key)
            if version.is_inherited or address in was_erased:
                places.add(_memory_or_agent(address))
            else:
                self.result.add_unsearchable(version)

        agent_ids, keys_by_agent = [], defaultdict(list)
        for place in places:
            if place.key:
                keys_by_agent[place.agent_id].append(place.key)
            else:
                agent_ids.append(place.agent_id)
        for batch in batched(agent_ids, SEARCH_AGENTS_MAX):
            await self.read(agent_ids=batch, commits=False)
        for agent_id, keys in keys_by_agent.items():
            for batch in batched(keys, SEARCH_AGENTS_MAX):
                await self.read(agent_ids=[agent_id], keys=batch, commits=False)
        for batch in batched({note.address.agent_id for note in notes}, SEARCH_AGENTS_MAX):
            await self.read(agent_ids=batch, after_ts=min(note.commit_ts for note in notes) - 1)
        await self.read(after_ts=earlier.through, prefer_follower=True)

    async def read(self, **scope: Any) -> None:
        """Search the history. `scope` has further arguments of `find_text`."""
        for start in range(0, len(self.texts), SEARCH_TEXTS_MAX):
            batch = self.texts[start : start + SEARCH_TEXTS_MAX]
            pages = self.client.find_text(batch, history=True, ignore_punctuation=True, **scope)
            async for page in pages:
                self._add_page(page, first_text_number=start + 1)

    def _add_page(self, page: TextMatches, *, first_text_number: int) -> None:
        self.searched_count += page.searched
        self.progress(f"Searching for the texts: {self.searched_count:,} versions and commits")
        self.result.is_limited |= page.is_limited
        for version in page.unsearchable:
            self.result.add_unsearchable(version)
        # A commit is listed once for each agent that it wrote.
        written_by_commit: defaultdict[int, set[Address]] = defaultdict(set)
        for match in page.matches:
            if match.note == "erasable":
                written_by_commit[match.commit_ts].update(_written_in(match))
        for match in page.matches:
            occurrence = Occurrence(
                address=Address(match.agent_id, key=match.key),
                place=match.place,
                text_number=0,
                is_inherited=match.is_inherited,
                note=match.note,
                commit_ts=match.commit_ts if match.note else 0,
            )
            if match.note == "erasable":
                # A proposal needs only one of the keys. Attributes are erased with their agent.
                address = _written_in(match)[0].widened()
                written = frozenset(written_by_commit[match.commit_ts])
                occurrence = replace(occurrence, address=address, written=written)
            for number in (first_text_number + index for index in match.texts):
                self.result.occurrences.add(replace(occurrence, text_number=number))


def _written_in(note: TextMatch) -> list[Address]:
    """Return what a note's commit wrote in one agent: its keys, and then its attributes."""
    agent_id = note.agent_id
    addresses = [Address(agent_id, key=key) for key in note.written_keys if key != ATTRIBUTES_KEY]
    if ATTRIBUTES_KEY in note.written_keys:
        addresses.append(only_thread_in(agent_id))
    return addresses or [Address(agent_id)]


def summarize(result: SearchResult, *, assume_erased: Sequence[Item] = ()) -> Check:
    """Group a search's result by thread and memory.

    Args:
        result: The result.
        assume_erased: For a preview, the items to treat as if they were erased already.
    """
    would_be_erased = Coverage(assume_erased)
    remaining: defaultdict[Address, list[Occurrence]] = defaultdict(list)
    is_in_selection = False
    for occurrence in result.occurrences:
        if occurrence.is_erasable and occurrence.is_covered_by(would_be_erased):
            is_in_selection = True
        elif occurrence.place == "key":
            # A text in the name of a key could not be located by its agent alone.
            remaining[occurrence.address].append(occurrence)
        else:
            remaining[_memory_or_agent(occurrence.address)].append(occurrence)

    unsearched = set()
    encrypted_count = embedded_count = 0
    for version in result.unsearchable:
        address = Address(version.agent_id, key=version.key)
        if address in would_be_erased:
            continue
        if version.reason == "embedded":
            embedded_count += 1
        else:
            encrypted_count += 1
            unsearched.add(_memory_or_agent(address))

    notes = {occurrence.note for occurrence in result.occurrences}
    return Check(
        findings=tuple(finding_of(address, remaining[address]) for address in sorted(remaining)),
        unsearched=tuple(_name_of(address) for address in sorted(unsearched)),
        encrypted=encrypted_count,
        embedded=embedded_count,
        is_limited=result.is_limited,
        is_in_selection=is_in_selection,
        in_lasting_notes=tuple(why for note, why in WHY_A_NOTE_STAYS.items() if note in notes),
    )


def finding_of(address: Address, occurrences: Iterable[Occurrence]) -> Finding:
    """Describe the occurrences in one thread, memory or agent."""
    places, text_numbers = set(), set()
    for occurrence in occurrences:
        if occurrence.place == "value" and occurrence.address.is_in_requests:
            places.add("a recorded model request")
        elif occurrence.note in _NOTE_DESCRIPTIONS:
            places.add(_NOTE_DESCRIPTIONS[occurrence.note])
        else:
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
