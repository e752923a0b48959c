"""The `backup` commands: write a backup of a running cluster to a file, pipe or URL; verify one.

A backup consists of immutable SST files (tables). An interrupted backup therefore resumes with the
tables it already has, from another node if necessary, and an incremental backup omits those of its
base.

A node cannot know that it is up to date, because it may be partitioned from its peers. A backup
therefore starts with a linearizable read of the last commit and accepts only a copy that has it.
Nor does a node read the files that it sends, so their checksums are verified here.
"""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import click
from statehouse_platform.files import allow_rename, lock, sync, sync_directory

from statehouse._client.algorithms.problems import REPLACE_CORRUPT_MEMBER
from statehouse._shared.backup.backup_format import (
    STALE,
    BackupError,
    ContentCheck,
    Manifest,
    Reader,
    StoredFile,
    Writer,
    check_supported,
    resume,
)
from statehouse._shared.backup.backup_stream import Location, Pipe, StreamReader, locate
from statehouse._shared.backup.object_store import ObjectPath
from statehouse._shared.command_line import TEXT_OR_EMPTY
from statehouse._shared.progress import progress
from statehouse._shared.replicated.supported_levels import OLDEST_RELEASE_LEVEL
from statehouse.cli.common import output
from statehouse.cli.common.settings import Settings, command
from statehouse.errors import (
    InvalidRequestError,
    ProtocolError,
    StatehouseError,
    UnavailableError,
)
from statehouse.models.cluster import NodeStatus, StateCopy, StateFile

if TYPE_CHECKING:
    from statehouse._client.blocking.client import Statehouse


_RETRY_DELAY_S: Final = 0.5
_CATCH_UP_S: Final = 2.0
"""How long to wait for the preferred node to apply the last commit before using another."""
_POLL_S: Final = 0.05
_REMAINDER_OF_NEW_TABLES: Final = 0.25
_REMAINDER_OF_ALL_TABLES: Final = 0.01
"""What is still needed of an earlier backup is copied if it is below either of these shares."""


class _BackupGroup(click.Group):
    """Treats `backup FILE` as `backup create FILE`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and args[0] not in {*self.commands, *self.get_help_option_names(ctx)}:
            args.insert(0, "create")
        return super().parse_args(ctx, args)


@click.group(cls=_BackupGroup, subcommand_metavar="FILE | verify FILE")
def backup() -> None:
    """Back up the cluster to FILE, or verify a backup.

    `backup FILE` is short for `backup create FILE`; see `backup create --help` for its options.
    """


@command(group=backup, namespaced=False)
@click.argument("target", metavar="FILE")
@click.option(
    "--since",
    metavar="FILE",
    help="Make an incremental backup based on this one: a file or URL in the same directory, or "
    '"-" for stdin.',
)
@click.option(
    "--node", type=TEXT_OR_EMPTY, default="", help="Member to copy from. Defaults to a follower."
)
@click.option(
    "--stale",
    is_flag=True,
    help="Do not require a quorum. The backup may lack acknowledged commits and is labelled stale.",
)
def create(settings: Settings, target: str, since: str | None, node: str, stale: bool) -> None:
    """Write a backup to FILE: a path, an s3://, gs:// or az:// URL, or "-" for stdout.

    The backup contains every commit acknowledged before the command started, or the command fails.
    FILE appears only when it is complete. If interrupted, run the command again: a local file is
    resumed, and an upload starts over.
    """
    destination = None if target == "-" else _new_destination(target)
    if destination is None and sys.stdout.isatty():
        raise click.UsageError("standard output is a terminal; redirect it or pass a file name")
    try:
        base = None if since is None else _load_base(locate(since), destination)
        job = BackupJob(settings.client, settings.timeout_s, node, base, stale=stale)
        if destination is None:
            manifest = _write_stdout(job)
        elif isinstance(destination, Path):
            manifest = _write_file(job, destination)
        else:
            manifest = _upload(job, destination)
    except BackupError as error:
        raise click.ClickException(str(error)) from None
    if destination is None:
        output.note(_describe(manifest))
        _warn_if_stale("the backup", manifest)
    else:
        _show(settings, destination, manifest, _verdict(destination, since))
    if not stale:
        try:
            settings.client.cluster.record_backup()
        except StatehouseError as error:
            output.note(f"Warning: the backup is complete, but its metric was not updated: {error}")


@command(group=backup, namespaced=False)
@click.argument("file")
def verify(settings: Settings, file: str) -> None:
    """Verify the checksums of FILE and of the backups it depends on.

    This includes the checksum of every block of every table, so it also finds data that was
    already corrupt on the node.

    FILE is a path, a URL, or "-" for stdin. In a pipe, the backups that it depends on follow it.
    Does not contact the cluster.
    """
    location = locate(file)
    try:
        if isinstance(location, Pipe):
            with location.open() as stream, progress("checking", None) as advance:
                stream_reader = StreamReader(stream, str(location), advance)
                manifest = stream_reader.read_first()
                check_supported(str(location), manifest)
                stream_reader.read_bases(manifest)
        else:
            with Reader(location) as reader:
                manifest = reader.manifest
                check_supported(str(location), manifest)
                _check(reader, "checking")
    except BackupError as error:
        raise click.ClickException(str(error)) from None
    _show(settings, location, manifest, "is intact")
    if manifest.commit_ts and manifest.level < OLDEST_RELEASE_LEVEL:
        # Only the database says whether 0.4.0 has upgraded the cluster since that commit.
        output.note(
            f"Warning: the last commit of {location} has feature level {manifest.level}. If 0.3.0"
            " wrote it, this release cannot restore it; `statehoused restore` checks that"
        )


def _verdict(destination: Path | ObjectPath, since: str | None) -> str:
    """Call a new backup intact only if everything that it needs has been checked."""
    if not isinstance(destination, Path):
        return "is uploaded"
    # A piped base may depend on earlier backups, which were not read.
    is_piped = since is not None and isinstance(locate(since), Pipe)
    return "is written" if is_piped else "is intact"


def _new_destination(target: str) -> Path | ObjectPath:
    destination = locate(target)
    if isinstance(destination, Pipe):
        raise click.UsageError(f'{target} is a pipe; pass "-" and redirect standard output to it')
    if isinstance(destination, Path) and destination.is_dir():
        raise click.UsageError(f"{target} is a directory; pass the name of a new file")
    if destination.exists():
        raise click.ClickException(
            f"{target} exists, and later backups may need it: choose another name, or delete it"
        )
    return destination


def _check(reader: Reader, text: str) -> None:
    """Read all data that a backup needs. Raises BackupError on a checksum mismatch."""
    reader.find_all()
    with progress(text, sum(file.size_bytes for file in reader.manifest.files)) as advance:
        for size_bytes in reader.check():
            advance(size_bytes)


def _load_base(since: Location, target: Path | ObjectPath | None) -> tuple[str, Manifest]:
    """Return the name by which the new backup refers to its base, and the base's manifest."""
    if isinstance(since, Pipe):
        with since.open() as stream, progress(f"checking {since}", None) as advance:
            stream_reader = StreamReader(stream, str(since), advance)
            manifest = stream_reader.read_first()
            stream_reader.drain()
        # A piped backup has no name, and two backups can end at the same commit.
        digest = sha256(repr(manifest.files).encode()).hexdigest()
        return f"commit-{manifest.commit_ts}-{digest[:8]}.backup", manifest
    if target is not None and _directory(target) != _directory(since):
        raise click.UsageError(f"{target} will depend on {since}; write it to the same directory")
    with Reader(since) as reader:
        if isinstance(since, Path):
            # Corruption there would be inherited by every later backup.
            _check(reader, f"checking {since}")
        else:
            # Object stores checksum their data, and a download would cost as much as a full backup.
            reader.find_all()
        return since.name, reader.manifest


def _directory(location: Path | ObjectPath) -> Path | str:
    return location.resolve().parent if isinstance(location, Path) else location.parent


def _upload(job: BackupJob, target: ObjectPath) -> Manifest:
    with target.upload() as file:
        return job.run(Writer(file), [])


def _write_stdout(job: BackupJob) -> Manifest:
    try:
        manifest = job.run(Writer(sys.stdout.buffer), [])
        output.sync_stdout()
    except OSError as error:
        output.note(f"the backup is incomplete: cannot write to stdout: {error.strerror}")
        raise
    return manifest


def _write_file(job: BackupJob, target: Path) -> Manifest:
    part = target.with_name(f"{target.name}.part")
    try:
        # Unbuffered, so that close() does not retry a write that failed on a full disk.
        with (
            open(part, "r+b", buffering=0, opener=_open_or_create) as file,
            _locked(file, part, target),
        ):
            writer, tables = resume(file)
            manifest = job.run(writer, tables)
            sync(file.fileno())
            allow_rename(file)
            part.replace(target)
    except OSError as error:
        raise click.ClickException(
            f"cannot write {part}: {error.strerror}; fix the problem and run the command again to "
            "resume, or delete the file"
        ) from None
    sync_directory(target.parent)
    return manifest


def _open_or_create(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT, 0o600)


@contextmanager
def _locked(file: IO[bytes], part: Path, target: Path) -> Iterator[None]:
    """Lock the partial file against other processes; on failure, delete it if it is empty."""
    try:
        lock(file.fileno())
    except BlockingIOError:
        raise click.ClickException(f"another process is writing {part}; wait for it") from None
    if target.exists():
        raise click.ClickException(f"another process has written {target}; verify it")
    if not os.fstat(file.fileno()).st_nlink:
        raise click.ClickException(f"another process abandoned {target}; run the command again")
    try:
        yield
    except BaseException:
        if not file.closed and not os.fstat(file.fileno()).st_size:
            allow_rename(file)
            part.unlink()
        raise


def _show(settings: Settings, file: Location, manifest: Manifest, verdict: str) -> None:
    document = {
        "file": str(file),
        "cluster_id": manifest.cluster_id,
        "node_name": manifest.node_name,
        "commit_ts": manifest.commit_ts,
        "committed_at": _committed_at(manifest),
        "taken_at": _format_time(manifest.taken_at_us),
        "since_commit_ts": manifest.since_commit_ts,
        "needs": _dependencies(manifest),
        "stale": manifest.stale,
    }
    verdict += " but stale" if manifest.stale else ""
    settings.show(document, f"{file} {verdict}: {_describe(manifest)}")
    _warn_if_stale(str(file), manifest)


def _warn_if_stale(name: str, manifest: Manifest) -> None:
    if manifest.stale:
        output.note(f"Warning: {name} is {STALE}")


def _describe(manifest: Manifest) -> str:
    if not manifest.commit_ts:
        return f"cluster {manifest.cluster_id} has no commits yet"
    commits = f"commits 1 to {manifest.commit_ts} of cluster {manifest.cluster_id}"
    dependencies = _dependencies(manifest)
    requires = f"; requires {', '.join(dependencies)} in the same directory" if dependencies else ""
    taken_at = _format_time(manifest.taken_at_us)
    return f"{commits}, last commit at {_committed_at(manifest)}, taken at {taken_at}{requires}"


def _dependencies(manifest: Manifest) -> list[str]:
    return sorted({file.backup for file in manifest.files} - {""})


def _committed_at(manifest: Manifest) -> str | None:
    return _format_time(manifest.committed_at_us) if manifest.commit_ts else None


def _format_time(time_us: int) -> str:
    return datetime.fromtimestamp(time_us / 1e6, UTC).isoformat(timespec="milliseconds")


class _CorruptNodeError(Exception):
    """A file of a node does not match its checksums."""


class BackupJob:
    """Copies one node's state into a backup, retrying after interruptions.

    If a node sends a corrupt file, another one is copied.

    Args:
        client: Client of the cluster.
        timeout_s: Give up after this many seconds without receiving a new table.
        node: Member to copy from. If empty, a follower is preferred.
        base: Name and manifest of an earlier backup whose tables are omitted.
        stale: Copy the most up-to-date node that responds, without a quorum, and label the backup.
    """

    def __init__(
        self,
        client: Statehouse,
        timeout_s: float,
        node: str,
        base: tuple[str, Manifest] | None,
        *,
        stale: bool = False,
    ) -> None:
        self._stale = stale
        self._required_ts = 0
        """The last commit that was acknowledged before the backup began."""
        self._taken_at_us = time.time_ns() // 1000
        """Read before the last commit, so that the backup has all commits up to this time."""
        self._client = client
        self._timeout_s = timeout_s
        self._node = node
        self._node_uuid = ""
        """The node that the tables we already have came from. Other nodes have different tables."""
        self._corrupt_nodes: list[str] = []
        """The members that could not be copied because of a corrupt file."""
        self._base: Manifest | None = None
        self._tables: dict[bytes, StoredFile] = {}
        """The tables we already have, by fingerprint."""
        if base is not None:
            name, manifest = base
            self._base, self._node_uuid = manifest, manifest.node_uuid
            self._add_tables(replace(file, backup=file.backup or name) for file in manifest.files)

    def run(self, writer: Writer, tables: Iterable[StoredFile]) -> Manifest:
        """Write a complete backup. `tables` are those that the file already contains."""
        self._client.cluster._require_one()  # noqa: SLF001
        self._add_tables(tables)
        if not self._stale:
            self._required_ts = self._last_acknowledged()
        progressed_at_s = time.monotonic()
        last_error = ""
        while True:
            count, started_s = len(self._tables), time.monotonic()
            try:
                manifest = self._attempt(writer)
                writer.finish(manifest)
                return manifest
            except _CorruptNodeError as error:
                output.note(f"Warning: {error}")
                progressed_at_s = time.monotonic()
            except UnavailableError as error:
                writer.abandon()
                if len(self._tables) > count:
                    progressed_at_s = time.monotonic()
                # By the attempt's start: this process may have been suspended during it.
                if started_s > progressed_at_s + self._timeout_s:
                    raise
                if str(error) != last_error:
                    last_error = str(error)
                    output.note(f"the copy was interrupted, retrying: {last_error}")
                time.sleep(_RETRY_DELAY_S)

    def _last_acknowledged(self) -> int:
        try:
            self._allow_for_cluster_clock()
            return self._client.head().commit_ts
        except UnavailableError as error:
            raise BackupError(
                f"no backup was written, because no leader confirmed the last commit: {error}. If "
                "the cluster has lost its quorum, --stale saves what a node has, labelled as stale"
            ) from None

    def _allow_for_cluster_clock(self) -> None:
        """Date the backup no later than the cluster does, whose clock dates commits and trims."""
        from statehouse._toolkit.cluster import cluster_time
        from statehouse._toolkit.views import inline_view, run_inline

        clock = run_inline(cluster_time(inline_view(self._client)))
        self._taken_at_us = min(self._taken_at_us, round(clock.now.timestamp() * 1e6))

    def _add_tables(self, tables: Iterable[StoredFile]) -> None:
        self._tables |= {table.fingerprint: table for table in tables if table.fingerprint}

    def _attempt(self, writer: Writer) -> Manifest:
        node = self._choose_node()
        copy, parts = self._open_copy(node)
        while remainders := self._small_remainders(copy):
            # The node skips the tables that the request named, so ask again without them.
            del parts  # Ends the stream, and so releases the node's checkpoint.
            self._tables = {
                fingerprint: table
                for fingerprint, table in self._tables.items()
                if table.backup not in remainders
            }
            copy, parts = self._open_copy(node)
        since, self._node_uuid = self._base_commit_ts(copy), copy.node_uuid
        missing = [file for file in copy.files if file.fingerprint not in self._tables]
        writer.check_free_space(sum(file.size_bytes for file in missing))
        text = f"copying commits 1 to {copy.commit_ts} from {copy.node_name}"
        with progress(text, sum(file.size_bytes for file in missing)) as advance:
            received = {
                file.name: self._receive(writer, node.name, file, parts, advance)
                for file in missing
            }
        if copy.may_hold_erased:
            output.note(
                f"Warning: this backup may hold erased values, because {copy.node_name} cannot "
                "purge them now; its log says why. Replace it by a full backup once that is fixed, "
                "or by one of another member (--node)"
            )
        files = [received.get(file.name) or self._tables[file.fingerprint] for file in copy.files]
        return Manifest(
            cluster_id=copy.cluster_id,
            node_name=copy.node_name,
            node_uuid=copy.node_uuid,
            commit_ts=copy.commit_ts,
            committed_at_us=copy.committed_at_us,
            taken_at_us=self._taken_at_us,
            chain_head=copy.chain_head.hex(),
            store_format=copy.store_format,
            level=copy.level,
            since_commit_ts=since,
            stale=self._stale,
            files=tuple(
                replace(stored, name=file.name)
                for stored, file in zip(files, copy.files, strict=True)
            ),
        )

    def _open_copy(self, node: NodeStatus) -> tuple[StateCopy, Iterator[object]]:
        try:
            parts = iter(self._client.cluster.stream_backup(node.address, tuple(self._tables)))
            copy = next(parts, None)
        except UnavailableError:
            raise
        except StatehouseError:
            # The node opens its checkpoint, which some corruption prevents.
            if corruption := self._client.cluster.status(node.address).corruption:
                raise self._give_up_on(node.name, f"on {node.name}, {corruption}") from None
            raise
        if not isinstance(copy, StateCopy):
            raise ProtocolError(f"{node.name} sent no backup header")
        if copy.commit_ts < self._required_ts:
            raise self._lag_error(copy.node_name, copy.commit_ts)
        return copy, parts

    def _small_remainders(self, copy: StateCopy) -> set[str]:
        """Return the earlier backups of which so little is needed that it is better copied."""
        bytes_by_backup: Counter[str] = Counter()
        for file in copy.files:
            if file.fingerprint:
                stored = self._tables.get(file.fingerprint)
                bytes_by_backup[stored.backup if stored else ""] += file.size_bytes
        limit_bytes = max(
            _REMAINDER_OF_NEW_TABLES * bytes_by_backup[""],
            _REMAINDER_OF_ALL_TABLES * bytes_by_backup.total(),
        )
        return {name for name, size in bytes_by_backup.items() if name and size < limit_bytes}

    def _base_commit_ts(self, copy: StateCopy) -> int:
        """Return the last commit of the base backup, or 0 if there is none."""
        base = self._base
        if base is None:
            return 0
        if base.cluster_id != copy.cluster_id:
            raise BackupError(
                f"the base backup is of cluster {base.cluster_id}, but this is cluster "
                f"{copy.cluster_id}; omit --since"
            )
        if base.commit_ts > copy.commit_ts:
            raise UnavailableError(
                f"{copy.node_name} has {copy.commit_ts} commits, fewer than the base backup"
            )
        return base.commit_ts

    def _receive(
        self,
        writer: Writer,
        node_name: str,
        file: StateFile,
        parts: Iterator[object],
        advance: Callable[[int], None],
    ) -> StoredFile:
        writer.begin(file.name, file.fingerprint, file.size_bytes)
        with ContentCheck() as content:
            while writer.remaining_bytes:
                data = next(parts, None)
                if data is None:
                    raise UnavailableError("the node ended the copy early")
                if not isinstance(data, bytes) or len(data) > writer.remaining_bytes:
                    raise ProtocolError(f"the node sent more than the size of {file.name}")
                writer.write(data)
                content.update(data)
                advance(len(data))
            stored = writer.end()
            problem = content.problem(stored.entry)
        if problem:
            raise self._give_up_on(node_name, f"{file.name} on {node_name} is corrupt: {problem}")
        self._add_tables([stored])
        return stored

    def _give_up_on(self, node_name: str, problem: str) -> _CorruptNodeError:
        self._corrupt_nodes.append(node_name)
        return _CorruptNodeError(f"{problem}. {REPLACE_CORRUPT_MEMBER}")

    def _choose_node(self) -> NodeStatus:
        """Pick an up-to-date node, preferring a follower, then the source of our tables."""
        nodes = sorted(self._serving_nodes(), key=self._preference, reverse=True)
        newest = max(nodes, key=lambda node: node.commit_ts)
        if self._stale:
            return newest
        deadline_s = time.monotonic() + _CATCH_UP_S
        for node in nodes:
            if self._catches_up(node, deadline_s):
                return node
        raise self._lag_error(newest.name, newest.commit_ts)

    def _preference(self, node: NodeStatus) -> tuple[bool, bool, bool]:
        # Copying the leader slows every commit, and on a slow disk it can cause an election.
        return node.role != "leader", node.node_uuid == self._node_uuid, bool(node.leader_name)

    def _catches_up(self, node: NodeStatus, deadline_s: float) -> bool:
        """Wait for the required commit, which a healthy follower applies soon after the leader."""
        while node.commit_ts < self._required_ts:
            time.sleep(_POLL_S)
            node = self._client.cluster.status(node.address)
            if time.monotonic() >= deadline_s:
                break
        return node.commit_ts >= self._required_ts

    def _serving_nodes(self) -> list[NodeStatus]:
        """Return the members that can be copied. Raises UnavailableError if there are none."""
        status = self._client.cluster.status()
        if self._node and self._node not in {member.name for member in status.members}:
            names = ", ".join(member.name for member in status.members)
            raise InvalidRequestError(
                f"{self._node} is not a member; set --node to one of {names}, or omit it"
            )
        members = [
            member
            for member in status.members
            if self._node in ("", member.name) and member.name not in self._corrupt_nodes
        ]
        if self._corrupt_nodes and not members:
            names = ", ".join(self._corrupt_nodes)
            raise BackupError(
                f"no backup was written, because of corrupt data on {names}; keep the earlier ones"
            )
        nodes, reason = [], "none is serving"
        for member in members:
            try:
                node = self._client.cluster.status(member.client_address)
            except StatehouseError as error:
                reason = str(error)
                continue
            if node.lifecycle == "serving" and node.cluster_id == status.cluster_id:
                nodes.append(node)
        if not nodes:
            raise UnavailableError(f"no node can be copied: {reason}")
        return nodes

    def _lag_error(self, name: str, commit_ts: int) -> UnavailableError:
        return UnavailableError(
            f"{name} has only {commit_ts} of the {self._required_ts} commits that were "
            "acknowledged before the backup began; copy a node that is up to date"
        )
