"""Remembers what a node has found to be corrupt, so that a restart does not make it look healthy.

The record is one small file next to the database. It is created in advance and overwritten in
place, so that writing it needs no free space, unless the file system is copy-on-write. It holds a
CRC-32 in hexadecimal and a JSON object, padded with spaces. Releases up to 0.4.0 ignore it.

Each finding is keyed by a path in its database's directory, so it ends with that database: when a
snapshot replaces it, or when the member starts again with an empty data directory.
"""

import errno
import os
import re
import zlib
from collections.abc import Callable, Mapping
from pathlib import Path
from threading import Lock
from typing import Final

import msgspec
from statehouse_platform.files import sync, sync_directory

from statehouse_server.logs import Log
from statehouse_server.storage.table_rows import StoreFailedError

_log = Log("storage")

ANY_FILE: Final = "any-file"
"""Stands for a file's name in a finding that does not say which file is corrupt."""
HISTORY: Final = "history"
"""Stands for a file's name in the finding that the stored history is wrong or incomplete."""
DIVERGED: Final = "diverged"
"""Stands for a file's name in the finding that the history differs from the cluster's. It is not
`HISTORY`, because such a history may match its own hashes, and so pass a verification."""
WHOLE_DATABASE: Final = (ANY_FILE, HISTORY, DIVERGED)
"""The names of all findings that are not about one file."""

_RECORD_FILE: Final = "corruption"
_RECORD_BYTES: Final = 4096
_CHECKSUM_BYTES: Final = 8
_FILE_NAME: Final = re.compile(r"\b(\d+\.sst|MANIFEST-\d+)\b")


class CorruptionRecord:
    """The findings about a store. Thread-safe; changes are durable when their method returns.

    Attributes:
        findings: What is wrong, by path. Each change replaces the mapping, so reading it never
            waits for the disk.
        on_add: Called with each finding once it is recorded, on the thread that added it.
    """

    def __init__(self, database: Path) -> None:
        """Reads or creates the record next to the database in use. Raises StoreFailedError."""
        self._file = database.parent / _RECORD_FILE
        self._lock = Lock()
        self.findings: Mapping[Path, str] = {}
        self.on_add: Callable[[Path, str], None] = lambda path, problem: None
        try:
            if self._file.exists():
                self.findings = self._decode(self._file.read_bytes(), database)
            else:
                self._create()
        except OSError as error:
            raise StoreFailedError(f"cannot open {self._file}: {error}") from error

    def add(self, path: Path, problem: str) -> None:
        """Records a finding, in place of an earlier one about the same path."""
        with self._lock:
            self._replace({**self.findings, path: problem})
        self.on_add(path, problem)

    def add_if_new(self, path: Path, problem: str) -> None:
        """Like `add`, but keeps an earlier finding, so that a repeated read is not logged again."""
        if path not in self.findings:
            self.add(path, problem)

    def remove(self, is_obsolete: Callable[[Path], bool]) -> None:
        """Forgets the findings about the paths for which `is_obsolete` is true."""
        with self._lock:
            self._replace(
                {path: problem for path, problem in self.findings.items() if not is_obsolete(path)}
            )

    def _replace(self, findings: Mapping[Path, str]) -> None:
        if findings == self.findings:
            return
        self.findings = findings
        try:
            self._write(self._file, "r+b")
        except OSError as error:
            # The caller has a more important error to report, or goes on serving intact data.
            _log.error("The record of corruption cannot be written", error=error)

    def _create(self) -> None:
        temporary = self._file.with_suffix(".new")
        self._write(temporary, "wb")
        os.replace(temporary, self._file)
        sync_directory(self._file.parent)

    def _write(self, file: Path, mode: str) -> None:
        with file.open(mode) as out:
            out.write(self._encode())
            out.flush()
            sync(out.fileno())

    def _encode(self) -> bytes:
        """Encodes as many findings as fit. After a restart, the scrub finds the others again."""
        body_bytes = _RECORD_BYTES - _CHECKSUM_BYTES
        stored: dict[str, str] = {}
        for path, problem in self.findings.items():
            key = path.relative_to(self._file.parent).as_posix()
            if len(msgspec.json.encode({**stored, key: problem})) <= body_bytes:
                stored[key] = problem
        body = msgspec.json.encode(stored).ljust(body_bytes)
        return _checksum(body) + body

    def _decode(self, content: bytes, database: Path) -> dict[Path, str]:
        checksum, body = content[:_CHECKSUM_BYTES], content[_CHECKSUM_BYTES:_RECORD_BYTES]
        if len(content) < _RECORD_BYTES or checksum != _checksum(body):
            # A write was torn, so there was something to record.
            problem = "its record of corrupt files is damaged, so it is checking all files"
            return {database / ANY_FILE: problem}
        stored = msgspec.json.decode(body, type=dict[str, str])
        return {self._file.parent / key: problem for key, problem in stored.items()}


def _checksum(body: bytes) -> bytes:
    return b"%08x" % zlib.crc32(body)


def finding_of(error: str) -> tuple[str, str] | None:
    """Returns the file and the problem that an error of RocksDB reveals, if it is corruption.

    rocksdict exposes only the text of an error. The problem does not quote it, because it may
    contain keys, and every user may read a node's status.
    """
    is_corruption = error.startswith("Corruption")
    file = _FILE_NAME.search(error)
    if file is None:
        return (ANY_FILE, "the database has reported corruption") if is_corruption else None
    name = file[1]
    if is_corruption:
        return name, f"{name} is corrupt: reading it failed"
    if os.strerror(errno.ENOENT) in error:
        return name, f"{name} is missing"
    if os.strerror(errno.EIO) in error:
        return name, f"{name} is unreadable: {os.strerror(errno.EIO)}"
    return None
