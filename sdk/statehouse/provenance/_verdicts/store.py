"""Stores verdicts, so that they outlast a process and pass between the console and the CLI.

Each write adds a record under the random name of the traced words (`traced_words.py`), so two
people can decide at once. Records apply in the order of their commits. They hold only digests (see
`Splitter`), so they still apply to the same sentences elsewhere after a customer is forgotten:

    {"person": {SENTENCE: true, false, or null to undo},
     "judge": {STRING: the ids of its sentences that state the claim},
     "commits": {SENTENCE: the namespace and commit_ts of each text in which it was confirmed}}
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from statehouse._toolkit.batching import batches
from statehouse._toolkit.both_clients import for_both_clients, raising_abort_cause
from statehouse.conversations._settings import traced_words
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.models.state import StateResult
from statehouse.provenance._verdicts.matching import Splitter, Verdicts

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_Commits = list[tuple[str, Annotated[int, msgspec.Meta(gt=0)]]]

_REASON: Final = "verdicts of a trace"
_RECORD_BYTES: Final = 256 * 1024
"""A record ends once it has about this size, which is well below the limit for a value."""
_KEY_BYTES: Final = 256
"""An upper bound for a record's names."""


async def read_verdicts(client: AsyncStatehouse, splitter: Splitter) -> Verdicts:
    """Return the stored verdicts about the words. Any client can write them, so each is checked.

    Raises:
        PermissionDeniedError: The caller may not read the agent `.statehouse/settings`.
    """
    verdicts = Verdicts()
    for record in await _read_records(client, splitter):
        for sentence_id, states in _entries(record, "person").items():
            if isinstance(states, bool):
                verdicts.by_person[sentence_id] = states
            elif states is None:
                verdicts.by_person.pop(sentence_id, None)
        for string_id, ids in _entries(record, "judge").items():
            if isinstance(ids, list) and all(isinstance(item, str) for item in ids):
                verdicts.by_judge[string_id] = frozenset(ids)
        for sentence_id, commits in _entries(record, "commits").items():
            with suppress(msgspec.ValidationError):
                verdicts.commits[sentence_id] = msgspec.convert(commits, _Commits)
    return verdicts


async def write_verdicts(
    client: AsyncStatehouse, splitter: Splitter, verdicts: Verdicts, *, actor: str
) -> None:
    """Store verdicts in place of earlier ones on the same sentences and strings."""
    entries: dict[str, dict[str, Any]] = {
        "person": verdicts.by_person,
        "judge": {string_id: sorted(ids) for string_id, ids in verdicts.by_judge.items()},
        "commits": {name: list(map(list, commits)) for name, commits in verdicts.commits.items()},
    }
    for record in _as_records(entries):
        await _add_record(client, splitter, record, actor=actor)


@for_both_clients
async def clear_verdicts(client: AsyncStatehouse, text: str, *, actor: str = "") -> None:
    """Delete all stored verdicts about some words, so that the next trace starts afresh.

    Args:
        client: The client.
        text: The words that were traced.
        actor: Who makes the change.

    Raises:
        PermissionDeniedError: The caller may not write the agent `.statehouse/settings`.
    """
    # The name of the words stays, so that `forget` can still erase these records from history.
    for batch in batches(await _read_records(client, Splitter(text)), lambda _: _KEY_BYTES):
        tx = client.begin_transaction(actor=actor, reason=_REASON)
        for record in batch:
            tx.delete(SETTINGS_AGENT, record.key)
        with raising_abort_cause():
            await tx.commit()


def _entries(record: StateResult, kind: str) -> dict[str, Any]:
    entries = record.value.get(kind)
    return entries if isinstance(entries, dict) else {}


def _as_records(entries_by_kind: dict[str, dict[str, Any]]) -> list[dict[str, Any]]:
    """Divide entries into records that each fit into a value. Usually there is one."""
    records: list[dict[str, Any]] = []
    bytes_left = 0
    for kind, entries in entries_by_kind.items():
        for digest, value in entries.items():
            if bytes_left <= 0:
                records.append({})
                bytes_left = _RECORD_BYTES
            records[-1].setdefault(kind, {})[digest] = value
            bytes_left -= len(repr((digest, value)))
    return records


async def _read_records(client: AsyncStatehouse, splitter: Splitter) -> list[StateResult]:
    records = []
    for name in await traced_words.names_of(client, splitter.words):
        records += await traced_words.read_records(client, traced_words.verdicts_prefix(name))
    return sorted(records, key=lambda record: record.commit_ts)


async def _add_record(
    client: AsyncStatehouse, splitter: Splitter, record: dict[str, Any], *, actor: str
) -> None:
    names = await traced_words.names_of(client, splitter.words)
    name = min(names, default=traced_words.random_name())
    words_key = traced_words.WORDS_PREFIX + name
    tx = client.begin_transaction(actor=actor, reason=_REASON)
    if names:
        # `forget` finds verdicts through `words_key`. If that key was erased since we read it, this
        # record could never be found and erased, so the commit must fail.
        tx.require(SETTINGS_AGENT, words_key, version=names[name])
    else:
        tx.write(SETTINGS_AGENT, words_key, traced_words.record_of(splitter.words))
    key = traced_words.verdicts_prefix(name) + traced_words.random_name()
    tx.write(SETTINGS_AGENT, key, record)
    with raising_abort_cause():
        await tx.commit()
