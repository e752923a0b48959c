"""Reapplies the erasures that happened after a restored backup was taken."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import Struct

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Rejected
from statehouse_server.core.system_records import Erasure, Removal, SystemRecord
from statehouse_server.recovery.force_new_cluster import (
    RecoveryError,
    append,
    commit_system_record,
)
from statehouse_server.storage.state_store import StateStore


class PastErasure(Struct, frozen=True):
    """An erasure, as output by `ErasureStatus.to_dict()` and `statehousectl -o json erase`."""

    namespace: str
    agent: str
    commit_ts: int
    key: str = ""
    prefix: str = ""
    before: int = 0
    reason: str = ""
    removed: bool = False
    dry_run: bool = False
    forks: tuple[PastErasure, ...] = ()


def read_list(path: Path) -> list[PastErasure]:
    """Read JSON documents, each an erasure or an array. Raises RecoveryError or OSError."""
    text = path.read_text("utf-8", errors="replace").strip()
    decode = json.JSONDecoder().raw_decode
    erasures: list[PastErasure] = []
    while text:
        try:
            document, end = decode(text)
            entries = document if isinstance(document, list) else [document]
            erasures.extend(_checked(msgspec.convert(entry, PastErasure)) for entry in entries)
        except (ValueError, msgspec.ValidationError) as error:
            raise RecoveryError(
                f"{path} is not a valid list of erasures: entry {len(erasures) + 1} is invalid: "
                f"{error}; expected the output of `statehousectl -o json erase`, or the "
                "JSON of `erase(...).to_dict()`"
            ) from None
        text = text[end:].lstrip()
    return [past_erasure for erasure in erasures for past_erasure in (*erasure.forks, erasure)]


def _checked(erasure: PastErasure) -> PastErasure:
    if erasure.dry_run:
        raise ValueError("it is a dry run, which erased nothing")
    return erasure


def reapply_erasures(store: StateStore, erasures: Sequence[PastErasure]) -> None:
    """Repeat the erasures that are missing from the restored history.

    Agents created after the backup are skipped, because there is nothing to erase.

    Raises:
        RecoveryError: An erasure is not in the restored history although its commit_ts is.
    """
    last = store.origin.commit_ts
    with store.view() as view:
        for erasure in erasures:
            commit = erasure.namespace, erasure.agent, erasure.commit_ts
            if erasure.commit_ts <= last and not (
                erasure.commit_ts > 0 and view.has_erasure(*commit)
            ):
                raise _erasure_error(
                    erasure,
                    f"in the backup that commit is not an erasure of {erasure.agent!r}, so it "
                    "comes from a history that an earlier restore replaced. Nothing was restored. "
                    "Remove the entry if it was repeated at that restore. Otherwise set its "
                    f"commit_ts to {last + 1}, which erases all matching values in the backup",
                )
    missing = (entry for entry in erasures if entry.commit_ts > last)
    for erasure in sorted(missing, key=lambda entry: entry.commit_ts):
        before = erasure.before if erasure.before <= last else 0
        _commit(store, erasure, Erasure(erasure.key, erasure.prefix, before))
        while store.head.erasures:
            append(store)
        if erasure.removed:
            _commit(store, erasure, Removal())


def _commit(store: StateStore, erasure: PastErasure, record: SystemRecord) -> None:
    try:
        result = commit_system_record(
            store, erasure.namespace, erasure.agent, record, erasure.reason
        )
    except RequestError as error:
        raise _erasure_error(erasure, str(error)) from None
    if isinstance(result, Rejected) and result.reason != Reason.AGENT_NOT_FOUND:
        raise _erasure_error(erasure, result.message)


def _erasure_error(erasure: PastErasure, reason: str) -> RecoveryError:
    return RecoveryError(f"the erasure at commit_ts {erasure.commit_ts}: {reason}")
