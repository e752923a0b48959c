"""The erasure log: a copy of a cluster's erasures outside it, for `statehoused restore`.

The log is a set of exports, each one line of JSON with all erasures in a range of commits. Exports
may overlap, and may come from several clusters. A file holds them all. In an object store, each is
an object under the log's URL, so a writer never reads and two writers never conflict.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import IO, Final

import msgspec
from statehouse_platform.files import lock, sync, sync_directory

from statehouse._shared.backup_format import BackupError
from statehouse._shared.backup_stream import Location, Pipe
from statehouse._shared.erasure_export import ErasureExport
from statehouse._shared.object_store import ObjectPath

_FORMAT: Final = 1
_LINE_START: Final = b'{"kind":"statehouse erasures","format":%d,' % _FORMAT
_ANY_LINE_START: Final = re.compile(rb'\{"kind":"statehouse erasures","format":(\d{1,9}),')
_OBJECT_NAME: Final = re.compile(r"(\w+)-(\d+)-(\d+)\.json")
"""The cluster, and the export's `after` and `through`."""

Warn = Callable[[str], None]


def encode(export: ErasureExport) -> bytes:
    """Return the line that holds an export."""
    return _LINE_START + msgspec.json.encode(export).removeprefix(b"{") + b"\n"


def append(log: Path | ObjectPath, export: ErasureExport, warn: Warn) -> None:
    """Add an export to a log, durably. Raises BackupError or OSError."""
    if isinstance(log, ObjectPath):
        name = f"{export.cluster_id}-{export.after:012}-{export.through:012}.json"
        log.child(name).write_bytes(encode(export))
        return
    with open(log, "a+b", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
        lock(file.fileno(), wait=True)
        if not export.after or not _ends_with_newline(file):
            export = _without_known(export, _read_for_append(file, str(log), warn))
        file.write(encode(export))
        file.flush()
        sync(file.fileno())
    sync_directory(log.parent)


def read(log: Location, warn: Warn) -> list[ErasureExport]:
    """Return the exports in a log. Raises BackupError or OSError.

    A directory is read as a download of the objects of a log.
    """
    sources: Iterable[Location] = [log]
    if isinstance(log, ObjectPath):
        # The URL may also name a file that was uploaded.
        sources = [log.child(name) for name in _needed_objects(log.list_names())] or sources
    elif isinstance(log, Path) and log.is_dir():
        sources = [log / name for name in _needed_objects(os.listdir(log))]
    exports = [export for source in sources for export in _parse(_bytes(source), str(source), warn)]
    if not exports:
        raise BackupError(f"{log} is empty; expected the output of `statehousectl erasures`")
    return exports


def covered_through(exports: Iterable[ErasureExport], cluster_id: str, after: int) -> int:
    """Return the last commit of a cluster that the exports reach from `after` without a gap."""
    for export in sorted(exports, key=lambda export: export.after):
        if export.cluster_id == cluster_id and export.after <= after:
            after = max(after, export.through)
    return after


def _needed_objects(names: Iterable[str]) -> Iterator[str]:
    """Skip the exports that others include, because a follower writes one every minute."""
    matches = filter(None, map(_OBJECT_NAME.fullmatch, names))
    reached: dict[str, int] = {}
    for match in sorted(matches, key=lambda match: (int(match[2]), -int(match[3]))):
        cluster_id, after, through = match[1], int(match[2]), int(match[3])
        end = reached.get(cluster_id, -1)
        # An export of no commits still tells how recent the log is.
        if through > end or after == end:
            reached[cluster_id] = through
            yield match[0]


def _bytes(source: Location) -> bytes:
    with source.open() if isinstance(source, Pipe) else source.open("rb") as file:
        return file.read()


def _parse(data: bytes, name: str, warn: Warn) -> Iterator[ErasureExport]:
    lines = data.split(b"\n")
    for number, line in enumerate(lines, 1):
        try:
            if line.startswith(_LINE_START):
                yield msgspec.json.decode(line, type=ErasureExport)
            elif other := _ANY_LINE_START.match(line):
                raise BackupError(
                    f"line {number} of {name} has format {int(other[1])}, but this release reads "
                    f"{_FORMAT}; nothing was changed. Use the release that wrote it, or a later one"
                )
            elif line.strip():
                raise ValueError("it is not in the format that `statehousectl erasures` writes")
        except ValueError as error:
            if number < len(lines) or not _is_interrupted_write(line):
                raise BackupError(
                    f"{name} is not a valid erasure log: line {number}: {error}"
                ) from None
            warn(f"the last line of {name} is incomplete, as after a crash, and is not used")


def _is_interrupted_write(line: bytes) -> bool:
    return _LINE_START.startswith(line[: len(_LINE_START)])


def _ends_with_newline(file: IO[bytes]) -> bool:
    file.seek(max(0, file.seek(0, os.SEEK_END) - 1))
    return file.read() == b"\n"


def _read_for_append(file: IO[bytes], name: str, warn: Warn) -> list[ErasureExport]:
    """Return a file's exports, and make it end with a complete line."""
    file.seek(0)
    data = file.read()
    exports = list(_parse(data, name, warn))
    *lines, tail = data.split(b"\n")
    if len(exports) > sum(bool(line.strip()) for line in lines):
        file.write(b"\n")
    elif tail:
        file.truncate(len(data) - len(tail))
    return exports


def _without_known(export: ErasureExport, known: list[ErasureExport]) -> ErasureExport:
    after = min(covered_through(known, export.cluster_id, export.after), export.through)
    erasures = tuple(erasure for erasure in export.erasures if erasure.commit_ts > after)
    return replace(export, after=after, erasures=erasures)
