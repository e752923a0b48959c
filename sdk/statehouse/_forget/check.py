"""Searches all history for the texts that the operator knows, such as an email address.

The search uses no label and no link between threads and memories, so it also finds what the plan
has missed.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from statehouse._forget.model import Address, Check, Finding, Item, ProgressCallback
from statehouse.conversations.clients import Client, each
from statehouse.integrations.langgraph.store_layout import is_memory
from statehouse.limits import SEARCH_TEXTS_MAX
from statehouse.models.text_matches import TextMatch

_PLACE_DESCRIPTIONS: Final = {
    "value": "a value",
    "attachment": "an attachment",
    "attributes": "its metadata",
    "agent": "its name",
    "key": "the name of a key",
    "record": "a label or another system record",
    "commit": "the reason or other metadata of a commit",
}
_ERASABLE_PLACES: Final = ("value", "attachment", "attributes")
"""An erasure leaves the other places as they are: names, system records and commit metadata."""


async def check(
    client: Client,
    texts: Sequence[str],
    progress: ProgressCallback,
    *,
    assume_erased: Sequence[Item] = (),
) -> Check:
    """Return where the texts occur.

    Args:
        client: The client.
        texts: The texts. Case and punctuation are ignored.
        progress: Receives the current step.
        assume_erased: For a preview, the items to treat as if they were erased already.
    """
    places: defaultdict[Address, set[str]] = defaultdict(set)
    text_numbers: defaultdict[Address, set[int]] = defaultdict(set)
    searched_count = encrypted_count = embedded_count = 0
    is_limited = False

    def would_be_erased(agent_id: str, key: str) -> bool:
        return any(item.contains(Address(agent_id, key=key)) for item in assume_erased)

    for batch_start in range(0, len(texts), SEARCH_TEXTS_MAX):
        batch = texts[batch_start : batch_start + SEARCH_TEXTS_MAX]
        # Every batch meets the same unsearchable versions, so only the last one's count is kept.
        encrypted_count = embedded_count = 0
        async for page in each(client.find_text(batch, history=True, ignore_punctuation=True)):
            searched_count += page.searched
            progress(f"Searching for the texts: {searched_count:,} versions and commits")
            if page.is_limited:
                is_limited = True
            for version in page.unsearchable:
                if would_be_erased(version.agent_id, version.key):
                    continue
                if version.reason == "embedded":
                    embedded_count += 1
                else:
                    encrypted_count += 1
            for match in page.matches:
                if match.place in _ERASABLE_PLACES and would_be_erased(match.agent_id, match.key):
                    continue
                address = _reported_address(match)
                places[address].add(_PLACE_DESCRIPTIONS.get(match.place, match.place))
                for index in match.texts:
                    text_numbers[address].add(batch_start + index + 1)

    findings = []
    for address in sorted(places):
        finding = Finding(
            name=address.name if address.key else address.agent_id,
            agent_id=address.agent_id,
            key=address.key,
            places=tuple(sorted(places[address])),
            texts=tuple(sorted(text_numbers[address])),
        )
        findings.append(finding)
    return Check(
        findings=tuple(findings),
        encrypted=encrypted_count,
        embedded=embedded_count,
        is_limited=is_limited,
    )


def _reported_address(match: TextMatch) -> Address:
    """Return the memory, key or agent under which a match is reported.

    A thread's keys mean nothing to the operator, so all matches in a thread are reported as one.
    The exception is a text in the name of a key, which could not be located otherwise.
    """
    if match.place == "key" or is_memory(match.agent_id, match.key):
        return Address(match.agent_id, key=match.key)
    return Address(match.agent_id)
