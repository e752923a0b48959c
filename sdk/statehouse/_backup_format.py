"""Writes and reads backup files: tar archives of the files of a database.

    tables/FINGERPRINT   a table; it never changes, so a later backup may leave it out
    state/NAME           another file of the database
    backup.json          what this is a backup of, and which entry of which backup each file is
    SHA256SUMS           the last entry: without it the backup is not whole

So `tar` unpacks a backup and `sha256sum -c` checks it. An entry that was broken off in a pipe is
filled with zeros and written again: of entries with one name, the last counts.
"""

from __future__ import annotations

import json
import os
import tarfile
from dataclasses import asdict, dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

FORMAT: Final = 1
STORE_FORMAT: Final = 4
FEATURE_LEVEL: Final = 6
"""What this release restores at most: the format of a database, and its feature level."""
STALE: Final = (
    "STALE: it was taken with --stale, so it may lack commits and erasures that were acknowledged "
    "before it began"
)
"""What every command says of a backup that is labelled as stale."""
_KIND: Final = "statehouse backup"
_MANIFEST: Final = "backup.json"
_SUMS: Final = "SHA256SUMS"
_TABLES: Final = "tables/"
_STATE: Final = "state/"
_BLOCK_BYTES: Final = 512
FINGERPRINTED_BYTES: Final = 16 * 1024
"""The end of a table that its fingerprint covers; nodes compute it, too."""
_READ_BYTES: Final = 1024 * 1024
_AGAIN: Final = "copy it again, or use another one"


class BackupRefused(Exception):
    """The file cannot be used as a backup; the text says why and what to do."""


@dataclass(frozen=True, slots=True)
class StoredFile:
    """A file of the database, and the entry that holds it."""

    name: str
    entry: str
    size_bytes: int
    sha256: str
    backup: str = ""
    """The name of the earlier backup that holds it; empty: this one does."""

    @property
    def fingerprint(self) -> bytes:
        """What a node knows the table by; empty for other files."""
        table = self.entry.startswith(_TABLES)
        return bytes.fromhex(self.entry.removeprefix(_TABLES)) if table else b""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """What a backup holds: all commits of a cluster up to `commit_ts`."""

    cluster_id: str
    node_name: str
    node_uuid: str
    commit_ts: int
    committed_at_us: int
    chain_head: str
    store_format: int
    since_commit_ts: int = 0
    """Where the backup ends that this one goes on from; 0: it needs no other."""
    level: int = 0
    """The feature level of the cluster."""
    stale: bool = False
    """Whether it was taken without proof that it holds all commits acknowledged before."""
    files: tuple[StoredFile, ...] = field(repr=False)


class Writer:
    """Writes a backup to a file or a pipe, one entry after the other."""

    def __init__(self, file: IO[bytes], *, lasting: bool = False) -> None:
        """lasting: an entry counts once the disk has it, so that `resume` finds no other."""
        self._file = file
        self._lasting = lasting
        self._sums: dict[str, str] = {}
        self._places: dict[str, tuple[int, int]] = {}
        """Where the content of each entry lies in a file, and its size."""
        self._entry = ""
        self.left_bytes = 0
        """What the entry still lacks."""

    def check_room(self, size_bytes: int) -> None:
        """Raises BackupRefused if the disk of a file has no room for this much more."""
        if not self._file.seekable():
            return
        disk = os.fstatvfs(self._file.fileno())
        free_bytes = disk.f_bavail * disk.f_frsize
        if free_bytes < size_bytes:
            raise BackupRefused(
                f"the backup needs {size_bytes} more bytes, and its disk has {free_bytes} free; "
                "free some, choose another disk, or write to a pipe"
            )

    def begin(self, name: str, fingerprint: bytes, size_bytes: int) -> None:
        """Begins the entry of a file; a table is named by its fingerprint."""
        self._name = name
        self._entry = _TABLES + fingerprint.hex() if fingerprint else _STATE + name
        header = _header(self._entry, size_bytes)
        # An archive ends at zeros.
        _put(self._file, bytes(len(header)) if self._lasting else header)
        if self._file.seekable():
            self._places[self._entry] = self._file.tell(), size_bytes
        self._sum, self._size_bytes, self.left_bytes = sha256(), size_bytes, size_bytes

    def write(self, data: bytes) -> None:
        """Writes the next bytes of the file; ValueError if it gets more than it has."""
        if len(data) > self.left_bytes:
            raise ValueError(f"{self._name} has more than {self._size_bytes} bytes")
        _put(self._file, data)
        self._sum.update(data)
        self.left_bytes -= len(data)

    def end(self) -> StoredFile:
        """Ends an entry that has all its bytes."""
        _put(self._file, _padding(self._size_bytes))
        if self._lasting:
            self._file.flush()
            os.fsync(self._file.fileno())
            end, header = self._file.tell(), _header(self._entry, self._size_bytes)
            self._file.seek(self._places[self._entry][0] - len(header))
            _put(self._file, header)
            self._file.seek(end)
        digest = self._sums[self._entry] = self._sum.hexdigest()
        return StoredFile(self._name, self._entry, self._size_bytes, digest)

    def abandon(self) -> None:
        """Takes back an entry that lacks bytes, if there is one; in a pipe, fills it up."""
        if self.left_bytes and self._file.seekable():
            self._file.seek(self._places.pop(self._entry)[0] - _BLOCK_BYTES)
            self._file.truncate()
        elif self.left_bytes:
            _write_zeros(self._file, self.left_bytes)
            _put(self._file, _padding(self._size_bytes))
        self.left_bytes = 0

    def finish(self, manifest: Manifest) -> None:
        """Writes what the backup is, and the sums of all entries."""
        self._blank(
            self._places.keys() - {file.entry for file in manifest.files if not file.backup}
        )
        document = {"kind": _KIND, "format": FORMAT} | asdict(manifest)
        if not manifest.stale:
            # Earlier releases reject unknown fields: they can read all but the labelled ones.
            del document["stale"]
        text = json.dumps(document, indent=1).encode()
        self._whole(_MANIFEST, text)
        self._sums[_MANIFEST] = sha256(text).hexdigest()
        lines = [_sum_line(entry, digest) for entry, digest in self._sums.items()]
        self._whole(_SUMS, "\n".join([*lines, ""]).encode())
        _put(self._file, bytes(2 * _BLOCK_BYTES))

    def _blank(self, entries: Iterable[str]) -> None:
        """Overwrites entries that the backup does not need: they may hold what was erased since."""
        end = self._file.tell() if self._places else 0
        for entry in entries:
            place, size_bytes = self._places[entry]
            self._file.seek(place)
            _write_zeros(self._file, size_bytes)
            self._sums.pop(entry, None)
        if self._places:
            self._file.seek(end)

    def _whole(self, entry: str, content: bytes) -> None:
        _put(self._file, _header(entry, len(content)) + content + _padding(len(content)))


def resume(file: IO[bytes]) -> tuple[Writer, list[StoredFile]]:
    """Goes on with a backup that was broken off; returns the tables that it has.

    Cuts off an entry that is not whole.
    """
    writer, tables, end = Writer(file, lasting=True), [], 0
    try:
        with tarfile.open(fileobj=file, mode="r:") as archive:
            for member in archive:
                if not member.name.startswith(_TABLES):
                    break
                digest, tail = _sums_of(file, member)
                if member.name != _TABLES + tail:
                    break
                tables.append(StoredFile("", member.name, member.size, digest))
                writer._sums[member.name] = digest
                writer._places[member.name] = member.offset_data, member.size
                end = member.offset_data + member.size + len(_padding(member.size))
    except (tarfile.TarError, EOFError):
        pass
    file.seek(end)
    file.truncate()
    return writer, tables


class Reader:
    """A whole backup, with the earlier ones it needs; they lie in the same folder."""

    def __init__(self, path: Path) -> None:
        """Raises BackupRefused, or OSError."""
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

    def check_known(self) -> None:
        """Raises BackupRefused if this release cannot restore what the backup holds."""
        manifest = self.manifest
        for what, held, known in (
            ("a database of format", manifest.store_format, STORE_FORMAT),
            ("the history of a cluster with feature level", manifest.level, FEATURE_LEVEL),
        ):
            if held > known:
                raise BackupRefused(
                    f"{self.path} holds {what} {held}, and this program knows {known} at most: it "
                    "is too old; use the release that wrote the backup, or a later one"
                )

    def find_all(self) -> None:
        """Raises BackupRefused if an earlier backup that this one needs is missing."""
        for file in self.manifest.files:
            self._archive(file.backup).find(file.entry)

    def check(self) -> Iterator[int]:
        """Reads everything that the backup needs; yields how many bytes were read."""
        for file in self.manifest.files:
            for data in self.read(file):
                yield len(data)

    def read(self, file: StoredFile) -> Iterator[bytes]:
        """The bytes of a file. Raises BackupRefused at the end if they are not the right ones."""
        archive = self._archive(file.backup)
        digest = sha256()
        for data in archive.read(file.entry):
            digest.update(data)
            yield data
        if digest.hexdigest() != file.sha256:
            raise BackupRefused(
                f"{archive.path} is damaged: {file.entry} does not match its checksum; {_AGAIN}"
            )

    def _archive(self, name: str) -> _Archive:
        """This backup, or an earlier one that it needs."""
        if name in self._archives:
            return self._archives[name]
        path = self.path.with_name(Path(name).name)
        if not path.exists():
            raise BackupRefused(
                f"{self.path} holds only what changed since {name}, and {path} is missing: put it "
                "there"
            )
        archive = self._archives[name] = _Archive(path)
        return archive


class _Archive:
    """One file with its entries."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.file = path.open("rb")
        try:
            with tarfile.open(fileobj=self.file, mode="r:") as archive:
                self._entries = {member.name: member for member in archive}
        except (tarfile.TarError, EOFError) as error:
            self.file.close()
            raise BackupRefused(f"{path} is no whole backup: {error}; {_AGAIN}") from None

    def manifest(self) -> Manifest:
        sums, text = set(self._text(_SUMS).splitlines()), self._text(_MANIFEST)
        if _sum_line(_MANIFEST, sha256(text.encode()).hexdigest()) in sums:
            manifest = _manifest_of(self.path, json.loads(text))
            own = [file for file in manifest.files if not file.backup]
            if sums.issuperset(_sum_line(file.entry, file.sha256) for file in own):
                return manifest
        raise BackupRefused(f"{self.path} is damaged: its checksums do not agree; {_AGAIN}")

    def find(self, entry: str) -> tarfile.TarInfo:
        if entry not in self._entries:
            raise BackupRefused(f"{self.path} lacks {entry}: it is another backup than it was")
        return self._entries[entry]

    def read(self, entry: str) -> Iterator[bytes]:
        return _pieces(self.file, self.find(entry))

    def _text(self, entry: str) -> str:
        if entry not in self._entries:
            raise BackupRefused(
                f"{self.path} is no whole backup: it was cut short, or something else wrote it; "
                f"{_AGAIN}"
            )
        return b"".join(self.read(entry)).decode(errors="replace")


def _manifest_of(path: Path, document: dict[str, Any]) -> Manifest:
    kind, form = document.pop("kind", None), document.pop("format", None)
    if kind != _KIND or form != FORMAT:
        raise BackupRefused(
            f"{path} has format {form}, and this program reads {FORMAT}: use the release that "
            "wrote it, or a later one"
        )
    try:
        files = tuple(StoredFile(**file) for file in document.pop("files"))
        manifest = Manifest(**document, files=files)
    except (KeyError, TypeError) as error:
        raise BackupRefused(f"{path} does not say what it holds: {error!r}") from None
    if any(Path(file.name).name != file.name for file in files):
        raise BackupRefused(f"{path} names files outside of its database; do not use it")
    return manifest


def _header(entry: str, size_bytes: int) -> bytes:
    member = tarfile.TarInfo(entry)
    member.size, member.mode = size_bytes, 0o600
    return member.tobuf(tarfile.GNU_FORMAT)


def _put(file: IO[bytes], data: bytes) -> None:
    """Writes all: a file without a buffer may take only a part, where a disk is nearly full."""
    left = memoryview(data)
    while left:
        left = left[file.write(left) :]


def _write_zeros(file: IO[bytes], count: int) -> None:
    for start in range(0, count, _READ_BYTES):
        _put(file, bytes(min(_READ_BYTES, count - start)))


def _padding(size_bytes: int) -> bytes:
    return bytes(-size_bytes % _BLOCK_BYTES)


def _sum_line(entry: str, digest: str) -> str:
    return f"{digest}  {entry}"


def _sums_of(file: IO[bytes], member: tarfile.TarInfo) -> tuple[str, str]:
    """The checksum of an entry, and that of its end: the fingerprint, if it is a table."""
    digest, tail = sha256(), b""
    for data in _pieces(file, member):
        digest.update(data)
        tail = (tail + data)[-FINGERPRINTED_BYTES:]
    return digest.hexdigest(), sha256(tail).hexdigest()


def _pieces(file: IO[bytes], member: tarfile.TarInfo) -> Iterator[bytes]:
    place, end = member.offset_data, member.offset_data + member.size
    while place < end:
        file.seek(place)
        data = file.read(min(_READ_BYTES, end - place))
        if not data:
            raise EOFError(f"{member.name} is cut short")
        yield data
        place += len(data)
