"""Stores verdicts, so that they outlast a process and pass between the console and the CLI.

They are records of the namespace's settings agent, one for each verdict, so two people can decide
at once. A record holds only digests (see `Splitter`). So forgetting a customer leaves none of their
text here, and the verdicts still apply to the same sentences elsewhere.

    verdicts/CLAIM/person/SENTENCE    true or false
    verdicts/CLAIM/judge/STRING       the ids of the string's sentences that state the claim
"""

from typing import Any, Final

from statehouse.conversations.answer_tools import SETTINGS_AGENT
from statehouse.conversations.clients import Client, for_both_clients, raising_abort_cause, resolved
from statehouse.integrations._base.batching import batches
from statehouse.provenance.matching import Splitter, Verdicts

_PAGE_RECORDS: Final = 1000
_KEY_BYTES: Final = 256
"""An upper bound for a record's names."""


async def read_verdicts(client: Client, splitter: Splitter) -> Verdicts:
    """Return the stored verdicts about the words. Any client can write them, so each is checked.

    Raises:
        PermissionDeniedError: The caller may not read the agent `.statehouse/settings`.
    """
    verdicts = Verdicts()
    for name, value in (await _read_records(client, splitter)).items():
        kind, _, digest = name.partition("/")
        is_list_of_ids = isinstance(value, list) and all(isinstance(item, str) for item in value)
        if kind == "person" and isinstance(value, bool):
            verdicts.by_person[digest] = value
        elif kind == "judge" and is_list_of_ids:
            verdicts.by_judge[digest] = frozenset(value)
    return verdicts


async def write_verdicts(
    client: Client, splitter: Splitter, verdicts: Verdicts, *, actor: str
) -> None:
    """Store verdicts in place of earlier ones on the same sentences and strings."""
    records: dict[str, Any] = {}
    for sentence_id, states in verdicts.by_person.items():
        records[f"person/{sentence_id}"] = states
    for string_id, sentence_ids in verdicts.by_judge.items():
        records[f"judge/{string_id}"] = sorted(sentence_ids)
    await _write_records(client, splitter, records, actor=actor)


@for_both_clients
async def clear_verdicts(client: Client, text: str, *, actor: str = "") -> None:
    """Delete all stored verdicts about some words, so that the next trace starts afresh.

    Args:
        client: The client.
        text: The words that were traced.
        actor: Who makes the change.

    Raises:
        PermissionDeniedError: The caller may not write the agent `.statehouse/settings`.
    """
    splitter = Splitter(text)
    names = await _read_records(client, splitter)
    await _write_records(client, splitter, dict.fromkeys(names), actor=actor)


def _prefix(splitter: Splitter) -> str:
    return f"verdicts/{splitter.claim_id}/"


async def _read_records(client: Client, splitter: Splitter) -> dict[str, Any]:
    prefix = _prefix(splitter)
    records = {}
    after = ""
    while True:
        page = await resolved(
            client.scan_prefix(
                SETTINGS_AGENT, prefix, after=after, limit=_PAGE_RECORDS, stale=False
            )
        )
        for record in page:
            records[record.key.removeprefix(prefix)] = record.value
        if len(page) < _PAGE_RECORDS:
            return records
        after = page[-1].key


async def _write_records(
    client: Client, splitter: Splitter, records: dict[str, Any], *, actor: str
) -> None:
    """Write the records, and delete those whose value is None."""
    prefix = _prefix(splitter)
    for names in batches(list(records), lambda name: _KEY_BYTES + len(repr(records[name]))):
        tx = client.begin_transaction(actor=actor, reason="verdicts of a trace")
        for name in names:
            if records[name] is None:
                tx.delete(SETTINGS_AGENT, prefix + name)
            else:
                tx.write(SETTINGS_AGENT, prefix + name, records[name])
        with raising_abort_cause():
            await resolved(tx.commit())
