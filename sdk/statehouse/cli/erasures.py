"""The `erasures` command: copies the cluster's erasures to the log that a restore repeats."""

import sys
import time
from pathlib import Path
from typing import Final, NoReturn

import click

from statehouse._shared import erasure_log
from statehouse._shared.backup_format import BackupError
from statehouse._shared.backup_stream import Pipe, locate
from statehouse._shared.erasure_export import ErasureExport
from statehouse._shared.object_store import ObjectPath, ObjectStoreError
from statehouse.cli import output
from statehouse.cli.settings import Settings, command
from statehouse.errors import StatehouseError, UnavailableError

_POLL_S: Final = 1.0
_HEARTBEAT_S: Final = 60.0
"""How often a follower records that nothing was erased, so that a restore knows how far it got."""

Log = Path | ObjectPath | None
"""None is standard output."""


@command(namespaced=False)
@click.argument("target", metavar="[LOG]", default="-")
@click.option("--follow", is_flag=True, help="Keep running, and add each new erasure.")
def erasures(settings: Settings, target: str, follow: bool) -> None:
    """Export all erasures, for `statehoused restore --erased`.

    LOG is a file to append to, or an s3://, gs:// or az:// URL to write objects under. It defaults
    to stdout. The export covers all namespaces, and has names, logins and reasons but no values.

    The command is safe to repeat, and to run twice at once. With --follow, it waits out failures of
    the cluster and of the object store, and exits if the cluster is replaced by a restore. It
    also reports to the cluster every minute, which raises an alert if the reports stop.
    """
    log = None if target == "-" else locate(target)
    if isinstance(log, Pipe):
        raise click.UsageError(f"{target} is a pipe; omit it and redirect standard output")
    try:
        export = settings.client.cluster.export_erasures()
        _write(log, export)
        if log is not None:
            _show(settings, log, export)
        if follow:
            _follow(settings, log, export.through)
    except BackupError as error:
        raise click.ClickException(str(error)) from None


def _follow(settings: Settings, log: Log, after: int) -> NoReturn:
    written_at_s, last_error = time.monotonic(), ""
    report_error = _report(settings, last_error="")
    while True:
        time.sleep(_POLL_S)
        try:
            export = settings.client.cluster.export_erasures(after=after)
            if export.erasures or last_error or time.monotonic() > written_at_s + _HEARTBEAT_S:
                _write(log, export)
                if log is not None and (export.erasures or last_error):
                    _show(settings, log, export)
                after, written_at_s, last_error = export.through, time.monotonic(), ""
                report_error = _report(settings, report_error)
        except (UnavailableError, ObjectStoreError) as error:
            if str(error) != last_error:
                last_error = str(error)
                output.note(f"erasures after commit {after} are not exported, retrying: {error}")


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
        erasure_log.append(log, export, lambda line: output.note(f"Warning: {line}"))


def _show(settings: Settings, log: Path | ObjectPath, export: ErasureExport) -> None:
    count = len(export.erasures)
    document = {
        "log": str(log),
        "cluster_id": export.cluster_id,
        "through": export.through,
        "exported": count,
    }
    settings.show(
        document,
        f"exported {count} erasure(s); {log} is complete up to commit {export.through} of cluster "
        f"{export.cluster_id}",
    )
    sys.stdout.flush()
