"""The backup file format: a tar archive of database files.

    tables/FINGERPRINT   an SST file; immutable, so an incremental backup may omit it
    state/NAME           any other database file
    backup.json          the manifest: what was backed up, and which backup holds each file
    SHA256SUMS           the last entry; a backup without it is incomplete

`tar` can unpack a backup and `sha256sum -c` can verify it. When writing to a pipe, an interrupted
entry is padded with zeros and written again; the last entry with a given name wins.

SHA256SUMS only shows that the files are what the node sent. Whether they were already corrupt on
its disk is shown by RocksDB's checksums inside them, which are verified as well.
"""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Final

from statehouse_platform.files import disk_free_bytes, is_seekable, sync

from statehouse._shared.backup.object_store import ObjectPath
from statehouse._shared.replicated.supported_levels import FEATURE_LEVEL

FORMAT: Final = 5
STORE_FORMAT: Final = 6
"""The highest store format that this release can restore."""
STALE: Final = (
    "STALE: it was taken with --stale, so it may lack commits and erasures that were acknowledged "
    "before it began"
)
"""The warning that commands print for a backup labelled as stale."""
_MANIFEST_KIND: Final = "statehouse backup"
MANIFEST_ENTRY: Final = "backup.json"
SUMS_ENTRY: Final = "SHA256SUMS"
_TABLES_PREFIX: Final = "tables/"
_STATE_PREFIX: Final = "state/"
BLOCK_BYTES: Final = 512
FINGERPRINTED_BYTES: Final = 16 * 1024
"""A table's fingerprint is the SHA-256 of this many trailing bytes. Nodes compute it too."""
READ_BYTES: Final = 8 * 1024 * 1024
"""Large, because each read from an object store is a request."""
ADVICE: Final = "copy it again, or use another one"
_SPOOLED_BYTES_MAX: Final = 80 * 1024 * 1024
"""Enough for nearly every table: RocksDB starts a new one after 64 MiB."""


class BackupError(Exception):
    """A backup cannot be written or used. The message says why and what to do."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A database file and the archive entry that holds it."""

    name: str
    entry: str
    size_bytes: int
    sha256: str
    backup: str = ""
    """The name of the earlier backup that holds the entry, or empty for this backup."""

    @property
    def fingerprint(self) -> bytes:
        """The fingerprint of a table, or empty for other files."""
        is_table = self.entry.startswith(_TABLES_PREFIX)
        return bytes.fromhex(self.entry.removeprefix(_TABLES_PREFIX)) if is_table else b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Describes a backup, which holds all commits of a cluster up to `commit_ts`."""

    cluster_id: str
    node_name: str
    node_uuid: str
    commit_ts: int
    committed_at_us: int
    taken_at_us: int
    """When the backup began, by the clock of its host or of the cluster, whichever is earlier."""
    chain_head: str
    store_format: int
    since_commit_ts: int = 0
    """The last commit of the base backup, or 0 for a full backup."""
    level: int = 0
    """The feature level of the last applied entry. That of the cluster may be higher."""
    stale: bool = False
    """Whether it was taken without confirming that it has all acknowledged commits."""
    files: tuple[StoredFile, ...] = field(repr=False)

    @property
    def complete_until_us(self) -> int:
        """The latest time for which the backup is known to have every commit."""
        return self.committed_at_us if self.stale else max(self.committed_at_us, self.taken_at_us)


class ContentCheck:
    """Verifies RocksDB's checksums in a file that arrives in chunks. Use it as a context manager.

    A table ends with its index, so the file is kept until it is complete: in memory, or if it is
    unusually large, in a temporary file without a name.
    """

    def __enter__(self) -> ContentCheck:
        self._file = SpooledTemporaryFile(_SPOOLED_BYTES_MAX)
        return self

    def __exit__(self, *exception: object) -> None:
        self._file.close()

    def update(self, data: bytes) -> None:
        """Add the next chunk."""
        self._file.write(data)

    def problem(self, entry: str) -> str:
        """Return what is wrong with the complete content of this entry, or ""."""
        # Its checksum libraries would slow down the start of every command.
        from statehouse_platform.rocksdb_files import CorruptFileError, check_content

        is_table = entry.startswith(_TABLES_PREFIX)
        try:
            check_content("0.sst" if is_table else entry.removeprefix(_STATE_PREFIX), self._file)
        except CorruptFileError as error:
            return error.detail
        return ""


def corrupt_source_error(backup: object, file: StoredFile, problem: str) -> BackupError:
    """The error for a file that matches SHA256SUMS, but not its own checksums."""
    return BackupError(
        f"{backup} is corrupt: {file.name} was already damaged when it was backed up ({problem}). "
        "Use another backup, and if the node that it was copied from still runs, replace that node"
    )


class Writer:
    """Writes a backup sequentially to a file or a pipe."""

    def __init__(self, file: IO[bytes], *, resumable: bool = False) -> None:
        """With `resumable`, each entry is fsynced before its header is written, for `resume`."""
        self._file = file
        self._is_seekable = is_seekable(file)
        self._resumable = resumable
        self._checksums: dict[str, str] = {}
        self._extents: dict[str, tuple[int, int]] = {}
        """The offset and size of each entry's content, if the file is seekable."""
        self._entry = ""
        self.remaining_bytes = 0
        """Bytes still to be written to the current entry."""

    def check_free_space(self, size_bytes: int) -> None:
        """Raise BackupError if the file's disk has less than `size_bytes` free."""
        free_bytes = disk_free_bytes(self._file.fileno()) if self._is_seekable else None
        if free_bytes is not None and free_bytes < size_bytes:
            raise BackupError(
                f"the backup needs {size_bytes} more bytes, and its disk has {free_bytes} free; "
                "free up space, choose another disk, or write to a pipe"
            )

    def begin(self, name: str, fingerprint: bytes, size_bytes: int) -> None:
        """Start the entry for a file. A table's entry is named after its fingerprint."""
        self._name = name
        self._entry = _TABLES_PREFIX + fingerprint.hex() if fingerprint else _STATE_PREFIX + name
        header = _header(self._entry, size_bytes)
        # A zeroed header marks the end of a tar archive, hiding the entry until it is complete.
        _write_all(self._file, bytes(len(header)) if self._resumable else header)
        if self._is_seekable:
            self._extents[self._entry] = self._file.tell(), size_bytes
        self._checksum, self._size_bytes, self.remaining_bytes = sha256(), size_bytes, size_bytes

    def write(self, data: bytes) -> None:
        """Append to the current entry. Raises ValueError if that exceeds its declared size."""
        if len(data) > self.remaining_bytes:
            raise ValueError(f"{self._name} has more than {self._size_bytes} bytes")
        _write_all(self._file, data)
        self._checksum.update(data)
        self.remaining_bytes -= len(data)

    def end(self) -> StoredFile:
        """Finish the current entry, which must be complete."""
        _write_all(self._file, _padding(self._size_bytes))
        if self._resumable:
            self._file.flush()
            sync(self._file.fileno())
            end, header = self._file.tell(), _header(self._entry, self._size_bytes)
            self._file.seek(self._extents[self._entry][0] - len(header))
            _write_all(self._file, header)
            self._file.seek(end)
        digest = self._checksums[self._entry] = self._checksum.hexdigest()
        return StoredFile(self._name, self._entry, self._size_bytes, digest)

    def abandon(self) -> None:
        """Discard an incomplete entry, if any: truncate a file, or pad a pipe with zeros."""
        if self.remaining_bytes and self._is_seekable:
            self._file.seek(self._extents.pop(self._entry)[0] - BLOCK_BYTES)
            self._file.truncate()
        elif self.remaining_bytes:
            _write_zeros(self._file, self.remaining_bytes)
            _write_all(self._file, _padding(self._size_bytes))
        self.remaining_bytes = 0

    def finish(self, manifest: Manifest) -> None:
        """Write the manifest, the checksums and the end of the archive."""
        self._zero_entries(
            self._extents.keys() - {file.entry for file in manifest.files if not file.backup}
        )
        document = {"kind": _MANIFEST_KIND, "format": FORMAT} | asdict(manifest)
        text = json.dumps(document, indent=1).encode()
        self._write_entry(MANIFEST_ENTRY, text)
        self._checksums[MANIFEST_ENTRY] = sha256(text).hexdigest()
        lines = [_checksum_line(entry, digest) for entry, digest in self._checksums.items()]
        self._write_entry(SUMS_ENTRY, "\n".join([*lines, ""]).encode())
        _write_all(self._file, bytes(2 * BLOCK_BYTES))

    def _zero_entries(self, entries: Iterable[str]) -> None:
        """Overwrite unneeded entries with zeros: they may hold values that were erased since."""
        end = self._file.tell() if self._extents else 0
        for entry in entries:
            offset, size_bytes = self._extents[entry]
            self._file.seek(offset)
            _write_zeros(self._file, size_bytes)
            self._checksums.pop(entry, None)
        if self._extents:
            self._file.seek(end)

    def _write_entry(self, entry: str, content: bytes) -> None:
        _write_all(self._file, _header(entry, len(content)) + content + _padding(len(content)))


def resume(file: IO[bytes]) -> tuple[Writer, list[StoredFile]]:
    """Truncate an interrupted backup after its last intact table; return a writer and tables."""
    writer, tables, end = Writer(file, resumable=True), [], 0
    try:
        with tarfile.open(fileobj=file, mode="r:") as archive:
            for member in archive:
                if not member.name.startswith(_TABLES_PREFIX):
                    break
                digest = _digest_if_intact(file, member)
                if digest is None:
                    break
                tables.append(StoredFile("", member.name, member.size, digest))
                writer._checksums[member.name] = digest
                writer._extents[member.name] = member.offset_data, member.size
                end = member.offset_data + member.size + len(_padding(member.size))
    except (tarfile.TarError, EOFError):
        pass
    file.seek(end)
    file.truncate()
    return writer, tables


class Reader:
    """Reads a backup and the earlier backups it depends on, which are in the same directory."""

    def __init__(self, path: Path | ObjectPath) -> None:
        """Open the backup and read its manifest. Raises BackupError or OSError."""
        self.path = path
        self._archives = {"": _Archive(path)}
        try:
            self.manifest = self._archives[""].manifest()
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> Reader:
        return self

    def __exit__(self, *exception: object) -> None:
        for archive in self._archives.values():
            archive.file.close()

    def find_all(self) -> None:
        """Raise BackupError if an earlier backup that this one depends on is missing."""
        for file in self.manifest.files:
            self._archive(file.backup).find(file.entry)

    def check(self) -> Iterator[int]:
        """Verify the checksums of every file, yielding the size of each chunk read."""
        for file in self.manifest.files:
            for data in self.read(file):
                yield len(data)

    def read(self, file: StoredFile) -> Iterator[bytes]:
        """Yield a file's content. Raises BackupError at the end if a checksum does not match."""
        archive = self._archive(file.backup)
        digest = sha256()
        with ContentCheck() as content:
            for data in archive.read(file.entry):
                digest.update(data)
                content.update(data)
                yield data
            problem = content.problem(file.entry)
        if digest.hexdigest() != file.sha256:
            raise BackupError(
                f"{archive.path} is corrupt: {file.entry} does not match its checksum; {ADVICE}"
            )
        if problem:
            raise corrupt_source_error(archive.path, file, problem)

    def _archive(self, name: str) -> _Archive:
        """Return the earlier backup with this name, or this backup for ""."""
        if name in self._archives:
            return self._archives[name]
        path = self.path.with_name(Path(name).name)
        if path.exists() is False:
            raise BackupError(
                f"{self.path} is an incremental backup that requires {name}, but {path} is "
                "missing; copy it to that path"
            )
        archive = self._archives[name] = _Archive(path)
        return archive


class _Archive:
    """One tar file and the index of its entries."""

    def __init__(self, path: Path | ObjectPath) -> None:
        self.path = path
        self.file = path.open("rb")
        try:
            with tarfile.open(fileobj=self.file, mode="r:") as archive:
                self._entries = {member.name: member for member in archive}
        except (tarfile.TarError, EOFError) as error:
            self.file.close()
            raise BackupError(f"{path} is not a complete backup: {error}; {ADVICE}") from None

    def manifest(self) -> Manifest:
        sums = self._text(SUMS_ENTRY)
        return parse_manifest(str(self.path), self._text(MANIFEST_ENTRY), sums)

    def find(self, entry: str) -> tarfile.TarInfo:
        if entry not in self._entries:
            raise BackupError(f"{self.path} lacks {entry}: it is not the expected base backup")
        return self._entries[entry]

    def read(self, entry: str) -> Iterator[bytes]:
        return _read_chunks(self.file, self.find(entry))

    def _text(self, entry: str) -> bytes:
        if entry not in self._entries:
            raise BackupError(
                f"{self.path} is not a complete backup: it is truncated or in another format; "
                f"{ADVICE}"
            )
        return b"".join(self.read(entry))


def check_supported(name: str, manifest: Manifest) -> None:
    """Raise BackupError if the backup is too new for this release."""
    for kind, actual, supported in (
        ("store format", manifest.store_format, STORE_FORMAT),
        ("feature level", manifest.level, FEATURE_LEVEL),
    ):
        if actual > supported:
            raise BackupError(
                f"{name} has {kind} {actual}, but this release supports at most "
                f"{supported}; use the release that wrote the backup, or a later one"
            )


def parse_manifest(name: str, text: bytes, sums: bytes) -> Manifest:
    """Parse a backup's manifest and check it against its checksums. Raises BackupError."""
    lines = set(sums.decode(errors="replace").splitlines())
    if _checksum_line(MANIFEST_ENTRY, sha256(text).hexdigest()) in lines:
        manifest = _manifest_of(name, json.loads(text))
        own_files = [file for file in manifest.files if not file.backup]
        if lines.issuperset(_checksum_line(file.entry, file.sha256) for file in own_files):
            return manifest
    raise BackupError(f"{name} is corrupt: its checksums do not match; {ADVICE}")


def _manifest_of(path: str, document: dict[str, Any]) -> Manifest:
    kind, version = document.pop("kind", None), document.pop("format", None)
    if kind == _MANIFEST_KIND and version in range(FORMAT):
        raise BackupError(
            f"{path} has format {version}, an unreleased development format; nothing was changed. "
            "The commit that wrote it still reads it"
        )
    if kind != _MANIFEST_KIND or version != FORMAT:
        raise BackupError(
            f"{path} has format {version}, but this release reads {FORMAT}: use the release that "
            "wrote it"
        )
    try:
        files = tuple(StoredFile(**file) for file in document.pop("files"))
        manifest = Manifest(**document, files=files)
    except (KeyError, TypeError) as error:
        raise BackupError(f"{path} has an invalid manifest: {error!r}") from None
    if any(Path(file.name).name != file.name for file in files):
        raise BackupError(f"{path} names files outside its database directory; do not use it")
    return manifest


def _header(entry: str, size_bytes: int) -> bytes:
    member = tarfile.TarInfo(entry)
    member.size, member.mode = size_bytes, 0o600
    return member.tobuf(tarfile.GNU_FORMAT)


def _write_all(file: IO[bytes], data: bytes) -> None:
    """Write all of `data`. An unbuffered write can be partial when the disk is nearly full."""
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[file.write(remaining) :]


def _write_zeros(file: IO[bytes], count: int) -> None:
    for start in range(0, count, READ_BYTES):
        _write_all(file, bytes(min(READ_BYTES, count - start)))


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % BLOCK_BYTES)


def _checksum_line(entry: str, digest: str) -> str:
    return f"{digest}  {entry}"


def _digest_if_intact(file: IO[bytes], member: tarfile.TarInfo) -> str | None:
    """Return the SHA-256 of a table, or None if it does not match its checksums or fingerprint."""
    digest, tail = sha256(), b""
    with ContentCheck() as content:
        for data in _read_chunks(file, member):
            digest.update(data)
            content.update(data)
            tail = (tail + data)[-FINGERPRINTED_BYTES:]
        if member.name != _TABLES_PREFIX + sha256(tail).hexdigest() or content.problem(member.name):
            return None
    return digest.hexdigest()


def _read_chunks(file: IO[bytes], member: tarfile.TarInfo) -> Iterator[bytes]:
    offset, end = member.offset_data, member.offset_data + member.size
    while offset < end:
        file.seek(offset)
        data = file.read(min(READ_BYTES, end - offset))
        if not data:
            raise EOFError(f"{member.name} is truncated")
        yield data
        offset += len(data)
