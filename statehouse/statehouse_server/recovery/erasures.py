"""Repeats the erasures of an erasure log in a restored or recovered history.

An erasure covers the commits that came before it, in the order of core/ancestry.py. It is repeated
for exactly those, unless the history already has an erasure that covers them. So it makes no
difference which cluster made an erasure, or whether an earlier restore has repeated it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from statehouse._shared.erasure_export import ErasureExport, ErasureRecord
from statehouse._shared.erasure_log import covered_through

from statehouse_server.core import ancestry
from statehouse_server.core.codec import State
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Origin, Rejected
from statehouse_server.core.system_records import Erasure, Removal, SystemRecord
from statehouse_server.recovery.commits import append, commit_system_record
from statehouse_server.recovery.errors import RecoveryError
from statehouse_server.storage.state_store import StateStore


@dataclass(frozen=True, slots=True)
class Repeated:
    """The result of repeating an erasure log."""

    count: int
    last_export: ErasureExport
    """The end of the log."""


def related_exports(
    log: Sequence[ErasureExport],
    cluster_id: str,
    origin: Origin,
    commit_ts: int,
    warn: Callable[[str], None],
) -> list[ErasureExport]:
    """Return the exports that concern a copy of this cluster's state, the most recent last.

    Raises RecoveryError if they have a gap after `commit_ts`, the last commit of the copy.
    """
    if not log:
        return []
    first_id = ancestry.first_cluster_id(origin, cluster_id)
    exports = sorted(
        (export for export in log if export.first_cluster_id == first_id),
        key=lambda export: (export.epoch, export.through, export.exported_at),
    )
    others = ", ".join(sorted({e.cluster_id for e in log if e.first_cluster_id != first_id}))
    if not exports:
        raise RecoveryError(
            f"the erasure log is of cluster {others}, which shares no history with "
            f"cluster {cluster_id}. Nothing was restored. Pass the log of that cluster"
        )
    if others:
        warn(f"the erasure log also covers the unrelated cluster {others}, which is ignored")
    for last in {export.cluster_id: export for export in exports}.values():
        if last.cluster_id == cluster_id:
            _check_gap(exports, last, commit_ts)
        elif last.epoch > origin.epoch:
            _check_gap(exports, last, 0)
    return exports


def check_reaches_backup(
    exports: Sequence[ErasureExport], cluster_id: str, backup: State, warn: Callable[[str], None]
) -> None:
    """Raise RecoveryError if the log ends before a backup, which suggests that it is not kept."""
    commit_ts = backup.head.commit_ts
    if any(export.cluster_id == cluster_id and export.through >= commit_ts for export in exports):
        return
    problem = f"ends before the backup, which has commit {commit_ts} of cluster {cluster_id}"
    if exports[-1].epoch <= backup.origin.epoch:
        raise RecoveryError(
            f"the erasure log {problem}, so later erasures are unknown. Nothing was restored. If "
            "that cluster runs, export them with `statehousectl erasures`. Otherwise pass "
            "--no-erasures, and repeat all later erasures yourself before clients connect"
        )
    warn(
        f"the erasure log of the backup's cluster is missing or {problem}. Its later erasures are "
        f"repeated only if cluster {exports[-1].cluster_id} has them"
    )


def _check_gap(exports: Sequence[ErasureExport], last: ErasureExport, after: int) -> None:
    reached = covered_through(exports, last.cluster_id, after)
    if reached < last.through:
        raise RecoveryError(
            f"the erasure log has a gap after commit {reached} of cluster {last.cluster_id}. "
            "Nothing was restored. Use a complete copy of the log or a later backup, or run "
            "`statehousectl erasures` if that cluster still runs"
        )


def repeat_erasures(store: StateStore, exports: Sequence[ErasureExport]) -> Repeated | None:
    """Repeat the erasures that a store lacks after `take_over`. Returns None without exports.

    Agents created after the backup are skipped, because there is nothing to erase.
    """
    _finish_erasures(store)
    erased_before = _erased_before(store)
    records = {record for export in exports for record in export.erasures}
    count = 0
    for record in sorted(records, key=lambda record: (record.committed_at, record.commit_ts)):
        last = ancestry.last_inherited(store.origin, record.covers_epoch, record.covers_commit_ts)
        selection = record.namespace, record.agent, record.key, record.prefix
        if last < erased_before.get(selection, 1):
            continue
        # The removal comes first, so that this cluster's own log reports it with the erasure.
        if record.removed and last == store.origin.commit_ts:
            _commit(store, record, Removal())
        count += _commit(store, record, Erasure(record.key, record.prefix, before=last + 1))
        _finish_erasures(store)
    return Repeated(count, exports[-1]) if exports else None


def _erased_before(store: StateStore) -> dict[tuple[str, str, str, str], int]:
    """Return the first commit that is not erased, by namespace, agent, key and prefix."""
    erased_before: dict[tuple[str, str, str, str], int] = {}
    with store.view() as view:
        for row in view.erasures(after=0):
            selection = row.namespace, row.agent_id, row.erasure.key, row.erasure.prefix
            before = row.erasure.before or row.commit_ts
            erased_before[selection] = max(before, erased_before.get(selection, 0))
    return erased_before


def _finish_erasures(store: StateStore) -> None:
    while store.head.erasures:
        append(store)


def _commit(store: StateStore, record: ErasureRecord, change: SystemRecord) -> bool:
    """Return False if the agent does not exist."""
    try:
        result = commit_system_record(store, record.namespace, record.agent, change, record.reason)
    except RequestError as error:
        raise _repeat_error(record, str(error)) from None
    if isinstance(result, Rejected) and result.reason != Reason.AGENT_NOT_FOUND:
        raise _repeat_error(record, result.message)
    return not isinstance(result, Rejected)


def _repeat_error(record: ErasureRecord, reason: str) -> RecoveryError:
    return RecoveryError(
        f"the erasure at commit_ts {record.commit_ts} cannot be repeated: {reason}. Nothing was "
        "restored"
    )
