"""Searches all history for texts, without regard to what was selected."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from statehouse._forget.model import Address, Check, Finding, Item, Progress
from statehouse.conversations.clients import Client, each
from statehouse.integrations.langgraph.store_layout import is_memory
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.models.text_matches import TextMatch

_PLACES: Final = {
    "value": "a value",
    "attachment": "an attachment",
    "attributes": "its metadata",
    "agent": "its name",
    "key": "the name of a key",
    "record": "a label or another system record",
    "commit": "the reason or other metadata of a commit",
}
_ERASABLE: Final = ("value", "attachment", "attributes")


async def check(
    client: Client, texts: Sequence[str], progress: Progress, assume_erased: Sequence[Item] = ()
) -> Check:
    """Return where the texts occur, or for a preview, where they would after some erasures."""
    found: dict[Address, tuple[set[str], set[int]]] = {}
    unsearchable: Counter[str] = Counter()
    searched, is_limited = 0, False

    def remains(address: Address) -> bool:
        return not any(item.contains(address) for item in assume_erased)

    for first in range(0, len(texts), SEARCH_TEXTS_MAX):
        unsearchable.clear()
        batch = texts[first : first + SEARCH_TEXTS_MAX]
        async for page in each(client.find_text(batch, history=True, ignore_punctuation=True)):
            searched, is_limited = searched + page.searched, is_limited or page.is_limited
            progress(f"Searching for the texts: {searched:,} versions and commits")
            unsearchable.update(
                row.reason for row in page.unsearchable if remains(Address(row.agent_id, row.key))
            )
            for match in page.matches:
                if match.place not in _ERASABLE or remains(Address(match.agent_id, match.key)):
                    places, numbers = found.setdefault(_holder(match), (set(), set()))
                    places.add(_PLACES.get(match.place, match.place))
                    numbers.update(first + index + 1 for index in match.texts)
    findings = tuple(
        Finding(
            address.name if address.key else address.agent_id,
            *address[:2],
            tuple(sorted(places)),
            tuple(sorted(numbers)),
        )
        for address, (places, numbers) in sorted(found.items())
    )
    embedded = unsearchable.pop("embedded", 0)
    return Check(findings, unsearchable.total(), embedded, is_limited)


def _holder(match: TextMatch) -> Address:
    """A thread's keys mean nothing to its reader, unless the text is in their names."""
    is_named = match.place == "key" or is_memory(match.agent_id, match.key)
    return Address(match.agent_id, match.key if is_named else "")
