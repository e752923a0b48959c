"""`backup`: writes all commits of a running cluster to a file or a pipe, and checks such files."""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from statehouse import _backup_format as backup_file
from statehouse._backup_format import STALE, BackupRefused, Manifest, Reader, Writer
from statehouse._durability import sync_directory
from statehouse.cli import output
from statehouse.cli.copying import Copying, progress
from statehouse.cli.settings import Settings, command, existing_file

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Group(click.Group):
    """Takes what names no command for the file to write."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in {*self.commands, *self.get_help_option_names(ctx)}:
            args.insert(0, "create")
        return super().parse_args(ctx, args)


@click.group(cls=_Group, subcommand_metavar="FILE | verify FILE")
def backup() -> None:
    """Write all commits of the cluster to FILE, or check it.

    `backup create --help` shows the options of the first.
    """


@command(group=backup, scope=False)
@click.argument("target", metavar="FILE")
@click.option(
    "--since",
    type=existing_file,
    help="An earlier backup in the same folder: leave out what it holds.",
)
@click.option("--node", default="", help="The member to copy from; by default a follower.")
@click.option(
    "--stale",
    is_flag=True,
    help="Work without a quorum. The backup may lack acknowledged commits, and is labelled so.",
)
def create(settings: Settings, target: str, since: Path | None, node: str, stale: bool) -> None:
    """Write a backup to FILE, or to standard output for "-".

    It contains every commit acknowledged before the command began, or the command fails. FILE
    appears when it is whole. If the command is broken off, give it again: it goes on.
    """
    if target == "-" and sys.stdout.isatty():
        raise click.UsageError("standard output is a terminal: give a file, or redirect it")
    if target != "-" and Path(target).is_dir():
        raise click.UsageError(f"{target} is a folder: name a new file in it")
    if target != "-" and Path(target).exists():
        raise click.ClickException(
            f"{target} exists, and later backups may need it: choose another name, or delete it"
        )
    try:
        earlier = None if since is None else _earlier(since, target)
        copying = Copying(settings.client, settings.timeout_s, node, earlier, stale=stale)
        manifest = _write_output(copying) if target == "-" else _write_file(copying, Path(target))
    except BackupRefused as error:
        raise click.ClickException(str(error)) from None
    if target == "-":
        output.note(_described(manifest))
        _warn_if_stale("the backup", manifest)
    else:
        _show(settings, Path(target), manifest)


@command(group=backup, scope=False)
@click.argument("file", type=existing_file)
def verify(settings: Settings, file: Path) -> None:
    """Check every byte of the backup FILE. Earlier ones that it needs, too; asks no cluster."""
    try:
        with Reader(file) as reader:
            reader.check_known()
            _check(reader, "checking")
    except BackupRefused as error:
        raise click.ClickException(str(error)) from None
    _show(settings, file, reader.manifest)


def _check(reader: Reader, text: str) -> None:
    """Reads every byte that a backup needs; raises BackupRefused for a wrong one."""
    reader.find_all()
    with progress(text, sum(file.size_bytes for file in reader.manifest.files)) as add:
        for size_bytes in reader.check():
            add(size_bytes)


def _earlier(since: Path, target: str) -> tuple[Path, Manifest]:
    if target != "-" and Path(target).resolve().parent != since.resolve().parent:
        raise click.UsageError(f"{target} will need {since}: write it to the same folder")
    with Reader(since) as reader:
        # Corruption there would be inherited by every later backup.
        _check(reader, f"checking {since}")
        return since, reader.manifest


def _write_output(copying: Copying) -> Manifest:
    try:
        manifest = copying.run(Writer(sys.stdout.buffer), [])
        output.sync_stdout()
    except OSError as error:
        output.note(f"the backup is not whole, its output broke off: {error.strerror}")
        raise
    return manifest


def _write_file(copying: Copying, target: Path) -> Manifest:
    part = target.with_name(f"{target.name}.part")
    try:
        # Unbuffered: what a full disk did not take must not come back when the file is closed.
        with (
            open(os.open(part, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file,
            _locked(file, part, target),
        ):
            writer, tables = backup_file.resume(file)
            manifest = copying.run(writer, tables)
            os.fsync(file.fileno())
            part.replace(target)
    except OSError as error:
        raise click.ClickException(
            f"{part} cannot be written: {error.strerror}; mend that and give the command again, "
            "and it goes on, or delete the file"
        ) from None
    sync_directory(target.parent)
    return manifest


@contextmanager
def _locked(file: IO[bytes], part: Path, target: Path) -> Iterator[None]:
    """Refuses to write beside another process; leaves no part that holds nothing."""
    import fcntl  # Windows lacks it, and the help page loads this module

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise click.ClickException(f"another process writes {part}: wait for it") from None
    if target.exists():
        raise click.ClickException(f"another process has written {target}: check it")
    if not os.fstat(file.fileno()).st_nlink:
        raise click.ClickException(f"another process gave up on {target}: give the command again")
    try:
        yield
    except BaseException:
        if not os.fstat(file.fileno()).st_size:
            part.unlink()
        raise


def _show(settings: Settings, file: Path, manifest: Manifest) -> None:
    facts = {
        "file": str(file),
        "cluster_id": manifest.cluster_id,
        "node_name": manifest.node_name,
        "commit_ts": manifest.commit_ts,
        "committed_at": _moment(manifest),
        "since_commit_ts": manifest.since_commit_ts,
        "needs": _needed(manifest),
        "stale": manifest.stale,
    }
    verdict = "is intact but stale" if manifest.stale else "is whole"
    settings.show(facts, f"{file} {verdict}: {_described(manifest)}")
    _warn_if_stale(str(file), manifest)


def _warn_if_stale(name: str, manifest: Manifest) -> None:
    if manifest.stale:
        output.note(f"Warning: {name} is {STALE}")


def _described(manifest: Manifest) -> str:
    if not manifest.commit_ts:
        return f"cluster {manifest.cluster_id} has no commits yet"
    commits = f"commits 1 to {manifest.commit_ts} of cluster {manifest.cluster_id}"
    needed = _needed(manifest)
    more = f"; it needs {', '.join(needed)} beside it" if needed else ""
    return f"{commits}, the last of {_moment(manifest)}{more}"


def _needed(manifest: Manifest) -> list[str]:
    return sorted({file.backup for file in manifest.files} - {""})


def _moment(manifest: Manifest) -> str | None:
    if not manifest.commit_ts:
        return None
    moment = datetime.fromtimestamp(manifest.committed_at_us / 1e6, UTC)
    return moment.isoformat(timespec="milliseconds")
