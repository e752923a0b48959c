"""Reads a backup from a pipe, in one pass and with bounded memory.

An incremental backup must be followed by the backups that it requires, in any order. Because the
newest comes first, a truncated stream cannot be mistaken for an older, complete backup.
"""

from __future__ import annotations

import os
import sys
import tarfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import IO, Final

from statehouse._shared.backup.backup_format import (
    ADVICE,
    BLOCK_BYTES,
    MANIFEST_ENTRY,
    READ_BYTES,
    SUMS_ENTRY,
    BackupError,
    ContentCheck,
    Manifest,
    StoredFile,
    corrupt_source_error,
    parse_manifest,
)
from statehouse._shared.backup.object_store import ObjectPath

_METADATA_BYTES_MAX: Final = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Pipe:
    """A named pipe, or standard input if `path` is None."""

    path: Path | None = None

    def __str__(self) -> str:
        return "standard input" if self.path is None else str(self.path)

    def open(self) -> AbstractContextManager[IO[bytes]]:
        """Open the pipe for reading. Raises BackupError if it is a terminal."""
        if self.path is not None:
            return self.path.open("rb")
        if sys.stdin is None or sys.stdin.isatty():
            raise BackupError("standard input is not a pipe; redirect it or pass a file name")
        return nullcontext(sys.stdin.buffer)


Location = Path | ObjectPath | Pipe


def locate(text: str) -> Location:
    """Interpret a command-line argument: "-", an object store URL, or a path."""
    if text == "-":
        return Pipe()
    if "://" in text:
        return ObjectPath.from_url(text)
    path = Path(os.path.expanduser(text))
    return Pipe(path) if path.is_fifo() else path


class StreamReader:
    """Verifies the backups in a stream, and optionally extracts their files.

    Args:
        file: The stream.
        name: What to call it in errors.
        advance: Called with the size of each chunk read.
        directory: An empty directory to extract to, or None to only verify.
        reserve: Called with the size of each entry before it is extracted.
    """

    def __init__(
        self,
        file: IO[bytes],
        name: str,
        advance: Callable[[int], None],
        directory: Path | None = None,
        reserve: Callable[[int], None] = lambda _size_bytes: None,
    ) -> None:
        self._file, self._name, self._advance = file, name, advance
        self._directory, self._reserve = directory, reserve
        self._digests: dict[str, str] = {}
        self._problems: dict[str, str] = {}
        """By entry. They count only if the manifest lists it: it may have been abandoned."""

    def read_first(self) -> Manifest:
        """Read and verify the first backup. Raises BackupError or OSError."""
        text = b""
        for member in self._members():
            if member.name == SUMS_ENTRY:
                manifest = parse_manifest(self._name, text, self._text(member))
                self._check([file for file in manifest.files if not file.backup])
                return manifest
            if member.name == MANIFEST_ENTRY:
                text = self._text(member)
            else:
                self._store(member)
        raise self._incomplete_error()

    def read_bases(self, manifest: Manifest) -> None:
        """Read the rest of the stream, which must have every table that the first backup omits."""
        inherited = {file.entry: file for file in manifest.files if file.backup}
        text = b""
        for member in self._members():
            file = inherited.get(member.name)
            if member.name == MANIFEST_ENTRY:
                text = self._text(member)
            elif member.name == SUMS_ENTRY:
                self._check_order(manifest, parse_manifest(self._name, text, self._text(member)))
            elif file is not None and self._digests.get(file.entry) != file.sha256:
                self._store(member)
            else:
                self._skip(member)
        missing = {file.backup for file in inherited.values() if file.entry not in self._digests}
        if missing:
            raise BackupError(
                f"{self._name} holds an incremental backup that requires "
                f"{', '.join(sorted(missing))}; pipe the newest backup first, then those it "
                "requires: cat NEWEST EARLIER..."
            )
        self._check(list(inherited.values()))
        if self._directory is not None:
            self._rename_files(self._directory, manifest)

    def drain(self) -> None:
        """Discard the rest of the stream, so that its writer does not fail with a broken pipe."""
        for member in self._members():
            self._skip(member)

    def _check_order(self, first: Manifest, later: Manifest) -> None:
        if later.commit_ts > first.commit_ts:
            raise BackupError(
                f"{self._name} holds a backup that is newer than the first one; pipe the newest "
                "backup first, then those it requires"
            )

    def _rename_files(self, directory: Path, manifest: Manifest) -> None:
        # An entry that the manifest does not list may hold values that were erased since.
        for entry in self._digests.keys() - {file.entry for file in manifest.files}:
            _temporary_path(directory, entry).unlink()
        for file in manifest.files:
            _temporary_path(directory, file.entry).rename(directory / file.name)

    def _check(self, files: list[StoredFile]) -> None:
        for file in files:
            if self._digests.get(file.entry) != file.sha256:
                raise BackupError(
                    f"{self._name} is corrupt: {file.entry} does not match its checksum; {ADVICE}"
                )
            if problem := self._problems[file.entry]:
                raise corrupt_source_error(self._name, file, problem)

    def _members(self) -> Iterator[tarfile.TarInfo]:
        while block := self._file.read(BLOCK_BYTES):
            if not any(block):  # Zeros end each archive.
                continue
            try:
                member = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
            except tarfile.TarError:
                raise self._incomplete_error() from None
            yield member

    def _store(self, member: tarfile.TarInfo) -> None:
        digest, directory = sha256(), self._directory
        self._reserve(member.size)
        with (
            _temporary_path(directory, member.name).open("wb")
            if directory
            else nullcontext() as out,
            ContentCheck() as content,
        ):
            for data in self._content(member):
                digest.update(data)
                content.update(data)
                if out is not None:
                    out.write(data)
            self._problems[member.name] = content.problem(member.name)
        self._digests[member.name] = digest.hexdigest()

    def _skip(self, member: tarfile.TarInfo) -> None:
        for _ in self._content(member):
            pass

    def _text(self, member: tarfile.TarInfo) -> bytes:
        if member.size > _METADATA_BYTES_MAX:
            raise self._incomplete_error()
        return b"".join(self._content(member))

    def _content(self, member: tarfile.TarInfo) -> Iterator[bytes]:
        for offset in range(0, member.size, READ_BYTES):
            yield self._read(min(READ_BYTES, member.size - offset))
        self._read(-member.size % BLOCK_BYTES)

    def _read(self, size_bytes: int) -> bytes:
        data = self._file.read(size_bytes)
        if len(data) < size_bytes:
            raise self._incomplete_error()
        self._advance(size_bytes)
        return data

    def _incomplete_error(self) -> BackupError:
        return BackupError(
            f"{self._name} is not a complete backup: it is truncated, encrypted or in another "
            f"format; {ADVICE}"
        )


def _temporary_path(directory: Path, entry: str) -> Path:
    """Where an entry is kept until the manifest names it. Entry names are untrusted."""
    return directory / f"{sha256(entry.encode()).hexdigest()}.entry"
