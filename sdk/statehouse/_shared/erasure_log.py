"""The erasure log: a copy of a cluster's erasures outside it, for `statehoused restore`.

The log is a set of exports, each one line of JSON with all erasures in a range of commits. Exports
may overlap, and may come from several clusters. A file holds them all. In an object store, each is
an object under the log's URL, so a writer never reads and two writers never conflict.

Each line ends with three fields, which 0.4.0 did not write, and ignores:

- `previous`: the checksum of the line that it was appended to in a file, or "".
- `sha256`: the checksum of the line up to there.
- `continued`: 0 at first. It is overwritten with 1 once the next line is durable, so a file that
  has lost its end differs from one whose last append was interrupted.

See docs/design/data-lifecycle.md for the reasons.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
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
_LINE_END: Final = re.compile(rb',"sha256":"(?P<sha256>[0-9a-f]{64})","continued":(?P<flag>[01])\}')
_CHECK_FIELDS: Final = frozenset({"previous", "sha256", "continued"})
_TAIL_BYTES: Final = 4096

Warn = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class _Line:
    """A line that was read. One of 0.4.0 has no checksum, and is not linked to others."""

    export: ErasureExport
    number: int
    checksum: str = ""
    previous: str = ""
    is_continued: bool = False
    flag_offset: int = 0
    """Where the digit of `continued` is in the file."""


def encode(export: ErasureExport, previous: str = "") -> bytes:
    """Return the line that holds an export, given the checksum of the line that it continues."""
    document = msgspec.to_builtins(export)
    for erasure in document["erasures"]:
        if not erasure["login"]:
            del erasure["login"], erasure["actor"]
    fields = msgspec.json.encode(document)[1:-1]
    content = b'%b%b,"previous":"%b"' % (_LINE_START, fields, previous.encode())
    return b'%b,"sha256":"%b","continued":0}\n' % (content, sha256(content).hexdigest().encode())


def with_end_marker(export: ErasureExport) -> list[ErasureExport]:
    """Return what to write for an export to a log in which nothing can be overwritten.

    Erasures are followed by an export of no commits. If they get lost, that leaves a gap.
    """
    if not export.erasures:
        return [export]
    return [export, replace(export, after=export.through, erasures=())]


def append(log: Path | ObjectPath, export: ErasureExport, warn: Warn) -> None:
    """Add an export to a log, durably. Raises BackupError or OSError.

    An export from the first commit also checks a whole file. Others check only its last line.
    """
    if isinstance(log, ObjectPath):
        for part in with_end_marker(export):
            name = f"{part.cluster_id}-{part.after:012}-{part.through:012}.json"
            log.child(name).write_bytes(encode(part))
        return
    with open(log, "r+b", opener=_open_or_create) as file:
        lock(file.fileno(), wait=True)
        last = _intact_last_line(file) if export.after else None
        if last is None:
            # Lines without a checksum do not count, so their erasures are written again with one.
            lines = [line for line in _read_for_append(file, str(log), warn) if line.checksum]
            export = _without_known(export, [line.export for line in lines])
            last = lines[-1] if lines else None
        file.seek(0, os.SEEK_END)
        _write_durably(file, encode(export, last.checksum if last else ""))
        if last:
            file.seek(last.flag_offset)
            _write_durably(file, b"1")
    sync_directory(log.parent)


def read(log: Location, warn: Warn) -> list[ErasureExport]:
    """Return the exports in a log. Raises BackupError if it is damaged, or OSError.

    A directory is read as a download of the objects of a log.
    """
    sources: Iterable[Location] = [log]
    if isinstance(log, ObjectPath):
        # The URL may also name a file that was uploaded.
        sources = [log.child(name) for name in _needed_objects(log.list_names())] or sources
    elif isinstance(log, Path) and log.is_dir():
        sources = [log / name for name in _needed_objects(os.listdir(log))]
    lines = [line for source in sources for line in _parse(_bytes(source), str(source), warn)]
    if not lines:
        raise BackupError(f"{log} is empty; expected the output of `statehousectl erasures`")
    lines = _without_superseded(lines)
    if unchecked := [line for line in lines if not line.checksum]:
        clusters = ", ".join(sorted({line.export.cluster_id for line in unchecked}))
        warn(
            f"{len(unchecked)} line(s) of {log} are from 0.4.0 and have no checksum, so damage to"
            f" them would go unnoticed. If cluster {clusters} still runs, `statehousectl erasures`"
            " adds its erasures again with checksums"
        )
    return [line.export for line in lines]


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


def _without_superseded(lines: list[_Line]) -> list[_Line]:
    """Leave out the lines without a checksum whose commits are also in lines that have one."""
    checked = [line.export for line in lines if line.checksum]
    clusters = {line.export.cluster_id for line in lines if not line.checksum}
    reached = {cluster_id: covered_through(checked, cluster_id, 0) for cluster_id in clusters}
    kept = []
    for line in lines:
        # 0 means that the cluster has no checked line from its first commit.
        end = reached.get(line.export.cluster_id, 0)
        if line.checksum or not end or line.export.through > end:
            kept.append(line)
    return kept


def _parse(data: bytes, name: str, warn: Warn) -> list[_Line]:
    """Return the lines of a file or an object. Raises BackupError if one is damaged or missing."""
    texts = data.split(b"\n")
    lines = []
    offset = 0
    is_cut_off = False
    for number, text in enumerate(texts, 1):
        try:
            if text.strip():
                lines.append(_parse_line(text, number, offset))
        except _LaterFormatError as error:
            raise BackupError(
                f"line {number} of {name} has format {error}, but this release reads "
                f"{_FORMAT}; nothing was changed. Use the release that wrote it, or a later one"
            ) from None
        except ValueError as error:
            is_cut_off = number == len(texts) and _is_interrupted_write(text)
            if not is_cut_off:
                raise _damage_error(name, number, str(error)) from None
        offset += len(text) + 1
    _check_links(lines, name)
    if is_cut_off:
        warn(f"the last line of {name} is incomplete, as after a crash, and is not used")
    return lines


class _LaterFormatError(ValueError):
    """A line has the format that is the argument."""


def _parse_line(text: bytes, number: int, offset: int) -> _Line:
    """Parse the line at an offset of its file. Raises ValueError."""
    end = _LINE_END.search(text)
    if end and sha256(text[: end.start()]).hexdigest().encode() != end["sha256"]:
        raise ValueError("it does not match its checksum")
    if not text.startswith(_LINE_START):
        if other := _ANY_LINE_START.match(text):
            raise _LaterFormatError(int(other[1]))
        raise ValueError("it is not in the format that `statehousectl erasures` writes")
    export = msgspec.json.decode(text, type=ErasureExport)
    fields = msgspec.json.decode(text)
    if end:
        is_continued, flag_offset = end["flag"] == b"1", offset + end.start("flag")
        previous = str(fields.get("previous", ""))
        return _Line(export, number, end["sha256"].decode(), previous, is_continued, flag_offset)
    if not _CHECK_FIELDS.isdisjoint(fields):
        raise ValueError("its checksum is damaged")
    return _Line(export, number)


def _check_links(lines: list[_Line], name: str) -> None:
    """Raise BackupError if a line's neighbor is missing. Logs may be joined in any order."""
    checksums = {line.checksum for line in lines}
    continued = {line.previous for line in lines}
    for line in lines:
        if line.previous and line.previous not in checksums:
            raise _damage_error(name, line.number, "the line before it is missing")
        if line.is_continued and line.checksum not in continued:
            raise _damage_error(name, line.number, "the line after it is missing or cut off")


def _damage_error(name: str, number: int, problem: str) -> BackupError:
    return BackupError(
        f"{name} is not a valid erasure log: line {number}: {problem}. Nothing was changed. Use"
        " another copy, or keep this one and export a new log with `statehousectl erasures` if the"
        " cluster still runs. See docs/operations/backups.md#a-damaged-erasure-log"
    )


def _is_interrupted_write(text: bytes) -> bool:
    """Return whether a text can be the start of a line. One that has its end was fully written."""
    return _LINE_START.startswith(text[: len(_LINE_START)]) and not _LINE_END.search(text)


def _open_or_create(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT, 0o600)


def _write_durably(file: IO[bytes], data: bytes) -> None:
    file.write(data)
    file.flush()
    sync(file.fileno())


def _intact_last_line(file: IO[bytes]) -> _Line | None:
    """Return a file's last line if it has a valid checksum, and was never continued."""
    size = file.seek(0, os.SEEK_END)
    tail = b""
    while len(tail) < size and b"\n" not in tail[:-1]:
        file.seek(max(0, size - 2 * len(tail) - _TAIL_BYTES))
        tail = file.read()
    if not tail.endswith(b"\n"):
        return None
    text = tail[:-1].rpartition(b"\n")[2]
    try:
        line = _parse_line(text, number=0, offset=size - len(text) - 1)
    except ValueError:
        return None
    return line if line.checksum and not line.is_continued else None


def _read_for_append(file: IO[bytes], name: str, warn: Warn) -> list[_Line]:
    """Return a file's lines, and make it end with a complete one."""
    file.seek(0)
    data = file.read()
    lines = _parse(data, name, warn)
    tail = data.rpartition(b"\n")[2]
    lacks_only_newline = bool(lines) and lines[-1].number > data.count(b"\n")
    if lacks_only_newline:
        file.write(b"\n")
    elif tail:
        file.truncate(len(data) - len(tail))
    return lines


def _without_known(export: ErasureExport, known: list[ErasureExport]) -> ErasureExport:
    after = min(covered_through(known, export.cluster_id, export.after), export.through)
    erasures = tuple(erasure for erasure in export.erasures if erasure.commit_ts > after)
    return replace(export, after=after, erasures=erasures)
