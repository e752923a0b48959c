"""The `erasures` command: copies the cluster's erasures to the log that a restore repeats."""

import math
import os
import sys
import time
from pathlib import Path
from typing import Final, NoReturn

import click

from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.backup_format import BackupError
from statehouse._shared.backup.backup_stream import Pipe, locate
from statehouse._shared.backup.erasure_export import ErasureExport
from statehouse._shared.backup.object_store import ObjectPath, ObjectStoreError
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command
from statehouse.errors import PointOutOfRangeError, StatehouseError, UnavailableError

_POLL_S: Final = 1.0
_HEARTBEAT_S: Final = 60.0
"""How often a follower records that nothing was erased, so that a restore knows how far it got."""
_CHECK_INTERVAL_S: Final = 24 * 3600.0
"""How often a follower checks and compacts its file, in case no scheduled backup does."""

Log = Path | ObjectPath | None
"""None is standard output."""


@command(namespaced=False)
@click.argument("target", metavar="[LOG]", default="-")
@click.option("--follow", is_flag=True, help="Keep running, and add each new erasure.")
@click.option(
    "--incremental",
    is_flag=True,
    help="Continue a file from its last line, without checking or compacting the others.",
)
def erasures(settings: Settings, target: str, follow: bool, incremental: bool) -> None:
    """Export all erasures, for `statehoused restore --erased`.

    LOG is a file to append to, or an s3://, gs:// or az:// URL to write objects under. It defaults
    to stdout. The export covers all namespaces, and has names, logins and reasons but no values.
    For a user who may take backups, it also has the changes of access and of retention rules.

    A file is checked, gets the erasures that it lacks, and is compacted if it has grown long.

    The command is safe to repeat, and to run twice at once. With --follow, it waits out failures of
    the cluster and of the object store, and exits if the cluster is replaced by a restore. It
    also reports to the cluster every minute, which raises an alert if the reports stop.
    """
    log = None if target == "-" else locate(target)
    if isinstance(log, Pipe):
        raise click.UsageError(f"{target} is a pipe; omit it and redirect standard output")
    try:
        through = _export(settings, log, incremental=incremental)
        if follow:
            _follow(settings, log, through)
    except BackupError as error:
        raise click.ClickException(str(error)) from None


def _export(settings: Settings, log: Log, *, incremental: bool) -> int:
    """Bring a log up to date, and return only its last commit, so that the export is freed."""
    if isinstance(log, Path):
        export = _update_file(settings, log, incremental=incremental)
    else:
        export = settings.client.cluster.export_erasures()
        _write(log, export)
    if export.policy_changes is None:
        _warn(
            "the log gets no revocations or retention rules, so a restore cannot repeat them. That"
            " needs the permission `operate`, and nodes of 0.17.0 or later"
        )
    if log is not None:
        _show(settings, log, export, is_unchecked=incremental and isinstance(log, Path))
    return export.through


def _update_file(settings: Settings, log: Path, *, incremental: bool) -> ErasureExport:
    """Add the erasures that a file lacks, and return them."""
    last = erasure_log.last_export(log) if incremental else None
    if last and (export := _export_after(settings, last.cluster_id, last.through)):
        _write(log, export)
        return export
    ranges, needs_compaction = erasure_log.check(log, _warn)
    export = _export_missing(settings, ranges)
    _write(log, export)
    if needs_compaction:
        erasure_log.compact(log, _warn)
    return export


def _export_missing(settings: Settings, ranges: list[ErasureExport]) -> ErasureExport:
    """Export the erasures after the first gap in a file's ranges, or else after their end."""
    if ranges:
        # Only an export tells which cluster the client reaches. Guess the one that was restored
        # last. If that is wrong, export everything.
        cluster_id = max(ranges, key=lambda export: export.epoch).cluster_id
        after = erasure_log.covered_through(ranges, cluster_id, 0)
        export = _export_after(settings, cluster_id, after)
        # The lines of an earlier release, or of a user who could only read, lack policy changes.
        complete = erasure_log.with_policy_changes(ranges)
        reached = erasure_log.covered_through(complete, cluster_id, 0)
        if export and export.policy_changes is not None and reached < after:
            export = _export_after(settings, cluster_id, reached)
        if export:
            return export
    return settings.client.cluster.export_erasures()


def _export_after(settings: Settings, cluster_id: str, after: int) -> ErasureExport | None:
    """Export the erasures after a commit of a cluster. None if the client reaches another one."""
    try:
        export = settings.client.cluster.export_erasures(after=after)
    except PointOutOfRangeError:
        return None
    return export if export.cluster_id == cluster_id else None


def _follow(settings: Settings, log: Log, after: int) -> NoReturn:
    if isinstance(log, ObjectPath):
        log = log.without_long_retries()  # This loop retries, and says why the log is behind.
    written_at_s, last_error = time.monotonic(), ""
    check_at_s = written_at_s + _CHECK_INTERVAL_S
    had_name = _has_name(log)
    report_error = _report(settings, last_error="")
    while True:
        time.sleep(_POLL_S)
        try:
            export = settings.client.cluster.export_erasures(after=after)
            if export.record_count or last_error or time.monotonic() > written_at_s + _HEARTBEAT_S:
                if isinstance(log, Path) and not log.exists():
                    check_at_s = -math.inf  # It was moved away, so the new file lacks the past.
                _write(log, export)
                if had_name and not _has_name(log):
                    raise BackupError(
                        "the file that this command writes to was replaced or deleted, so the"
                        f" erasures after commit {after} are not in the log. Start it again. Pass"
                        " the log's path instead of using >>, and in a container, mount its"
                        " directory"
                    )
                if log is not None and (export.record_count or last_error):
                    _show(settings, log, export)
                after, written_at_s, last_error = export.through, time.monotonic(), ""
                report_error = _report(settings, report_error)
                if isinstance(log, Path) and written_at_s > check_at_s:
                    _check_while_following(settings, log)
                    check_at_s = written_at_s + _CHECK_INTERVAL_S
        except (UnavailableError, ObjectStoreError) as error:
            if str(error) != last_error:
                last_error = str(error)
                output.note(f"erasures after commit {after} are not exported, retrying: {error}")


def _has_name(log: Log) -> bool:
    """Whether the file that a follower writes to is still in a directory.

    A compaction replaces the file, but redirected output or a mount of that one file keeps the old
    one. Nothing that is written there can be found again.
    """
    if isinstance(log, ObjectPath):
        return True
    try:
        status = os.fstat(sys.stdout.fileno()) if log is None else log.stat()
    except OSError:  # The output is not a file, or the next write creates the log again.
        return True
    return status.st_nlink > 0


def _check_while_following(settings: Settings, log: Path) -> None:
    try:
        _update_file(settings, log, incremental=False)
    except BackupError as error:
        # A damaged file can still be read by a person, so new erasures are still worth adding.
        _warn(str(error))


def _warn(line: str) -> None:
    output.note(f"Warning: {line}")


def _report(settings: Settings, last_error: str) -> str:
    """Tell the cluster that the log is up to date. Return the error, and show it if it is new."""
    try:
        settings.client.cluster.record_erasure_export()
    except StatehouseError as error:
        # The log matters more than its metric, so following goes on.
        if str(error) != last_error:
            output.note(f"Warning: the log is up to date, but its metric was not updated: {error}")
        return str(error)
    return ""


def _write(log: Log, export: ErasureExport) -> None:
    if log is None:
        for part in erasure_log.with_end_marker(export):
            sys.stdout.buffer.write(erasure_log.encode(part))
        output.sync_stdout()
    else:
        erasure_log.append(log, export, _warn)


def _show(
    settings: Settings, log: Path | ObjectPath, export: ErasureExport, *, is_unchecked: bool = False
) -> None:
    count = len(export.erasures)
    # A file whose earlier lines were not read may be damaged, or have a gap.
    state = "ends at" if is_unchecked else "is complete up to"
    document = {
        "log": str(log),
        "cluster_id": export.cluster_id,
        "through": export.through,
        "exported": count,
    }
    settings.show(
        document,
        f"exported {count} erasure(s); {log} {state} commit {export.through} of cluster "
        f"{export.cluster_id}",
    )
    sys.stdout.flush()
