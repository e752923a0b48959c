"""The erasure log: a copy of a cluster's erasures outside it, for `statehoused restore`.

The log is a set of exports, each one line of JSON with all erasures in a range of commits. Exports
may overlap, and may come from several clusters. A file holds them all. In an object store, each is
an object under the log's URL, so a writer never reads and two writers never conflict.

An export may also have the `policy_changes` of its range. Releases before 0.17.0 ignore that field,
and drop it when they compact. So the ranges with and without it are never joined.

Each line ends with three fields, which 0.4.0 did not write, and ignores:

- `previous`: the checksum of the line that it was appended to in a file, or "".
- `sha256`: the checksum of the line up to there.
- `continued`: 0 at first. It is overwritten with 1 once the next line is durable, so a file that
  has lost its end differs from one whose last append was interrupted.

A follower adds a line every minute, so a file is compacted from time to time: it is replaced with
one in which adjacent exports are joined.

See docs/design/data-lifecycle.md for the reasons.
"""

from __future__ import annotations

import io
import os
import re
import shutil
from codecs import BOM_UTF8
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import IO, Final, NamedTuple, TypeVar

import msgspec
from statehouse_platform import IS_POSIX
from statehouse_platform.files import lock, sync, sync_directory

from statehouse._shared import text_files
from statehouse._shared.backup.backup_format import BackupError
from statehouse._shared.backup.backup_stream import Location, Pipe
from statehouse._shared.backup.erasure_export import ErasureExport, ErasureRecord, PolicyChange
from statehouse._shared.backup.object_store import ObjectPath

_FORMAT: Final = 1
_LINE_START: Final = b'{"kind":"statehouse erasures","format":%d,' % _FORMAT
_ANY_LINE_START: Final = re.compile(rb'\{"kind":"statehouse erasures","format":(\d{1,9}),')
_OBJECT_NAME: Final = re.compile(r"(\w+)-(\d+)-(\d+)\.json")
"""The cluster, and the export's `after` and `through`."""
_LINE_END: Final = re.compile(rb',"sha256":"(?P<sha256>[0-9a-f]{64})","continued":(?P<flag>[01])\}')
_CHECK_FIELDS: Final = frozenset({"previous", "sha256", "continued"})
_TAIL_BYTES: Final = 4096
_FLAG_FROM_END: Final = len(b"0}\n")
_SPARE_LINES_MAX: Final = 1000
"""A file is compacted if that saves more lines than this, which a follower adds in 17 hours."""
_JOINED_ERASURES_MAX: Final = 1000
"""No export is joined to a line with this many records, so reading a line takes little memory."""

Warn = Callable[[str], None]
_Record = TypeVar("_Record", ErasureRecord, PolicyChange)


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


class Summary(NamedTuple):
    """The result of checking a file."""

    ranges: list[ErasureExport]
    """The commits that its lines with a checksum cover, as exports without their records."""
    needs_compaction: bool


def encode(export: ErasureExport, previous: str = "") -> bytes:
    """Return the line that holds an export, given the checksum of the line that it continues."""
    content = b'%b%b,"previous":"%b"' % (_LINE_START, _fields_of(export), previous.encode())
    return b'%b,"sha256":"%b","continued":0}\n' % (content, sha256(content).hexdigest().encode())


def _fields_of(export: ErasureExport) -> bytes:
    document = msgspec.to_builtins(export)
    for erasure in document["erasures"]:
        if not erasure["login"]:
            del erasure["login"], erasure["actor"]
        if not erasure["erasable"]:
            del erasure["erasable"]
    if export.policy_changes is None:
        del document["policy_changes"]
    return msgspec.json.encode(document)[1:-1]


def with_end_marker(export: ErasureExport) -> list[ErasureExport]:
    """Return what to write for an export to a log in which nothing can be overwritten.

    Records are followed by an export of no commits. If they get lost, that leaves a gap.
    """
    if not export.record_count:
        return [export]
    return [export, _starting_after(export, export.through)]


def append(log: Path | ObjectPath, export: ErasureExport, warn: Warn) -> None:
    """Add an export to a log, durably. Raises BackupError or OSError.

    An export from the first commit also checks a whole file. Others check only its last line.
    """
    if isinstance(log, ObjectPath):
        for part in with_end_marker(export):
            name = f"{part.cluster_id}-{part.after:012}-{part.through:012}.json"
            log.child(name).write_bytes(encode(part))
        return
    with _locked(log) as file:
        _append(file, export, warn)
    sync_directory(log.resolve().parent)


def last_export(log: Path) -> ErasureExport | None:
    """Return a file's last export without reading the others. None if the file needs a `check`."""
    if not log.exists() or _replaced_path(log).exists():
        return None
    with _locked(log) as file:
        line = _intact_last_line(file)
    return line.export if line else None


def check(log: Path, warn: Warn) -> Summary:
    """Check a whole file, a line at a time. Raises BackupError if it is damaged, or OSError."""
    if not log.exists():
        return Summary([], needs_compaction=False)
    with _locked(log) as file:
        _finish_compaction(log, file, warn)
        ranges, line_count, _ = _read_for_append(file, warn)
    # Windows cannot replace a file while it is locked.
    return Summary(ranges, IS_POSIX and line_count - len(ranges) > _SPARE_LINES_MAX)


def compact(log: Path, warn: Warn) -> None:
    """Replace a file with a shorter one. If that cannot be written, warn and keep the file."""
    path = log.resolve()
    draft = path.with_name(f"{path.name}.compacting")
    with _locked(log) as old:
        _finish_compaction(log, old, warn)
        try:
            _write_compacted(old, draft, warn)
        except OSError as error:
            with suppress(OSError):
                draft.unlink()
            warn(f"{log} is complete, but could not be compacted, and keeps growing: {error}")
            return
        # Nobody may append to the new file before its name is durable.
        with _locked(draft):
            draft.replace(path)
            sync_directory(path.parent)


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
    lines = _replaced_lines(log, warn) if isinstance(log, Path) else []
    for source in sources:
        lines += _parse(io.BytesIO(_bytes(source)), str(source), warn)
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


def with_policy_changes(exports: Iterable[ErasureExport]) -> list[ErasureExport]:
    """Return the exports that cover access and retention rules too."""
    return [export for export in exports if export.policy_changes is not None]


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
    ranges = _ranges_of(line.export for line in lines if line.checksum)
    return [line for line in lines if line.checksum or not _is_superseded(line.export, ranges)]


def _is_superseded(export: ErasureExport, ranges: list[ErasureExport]) -> bool:
    end = covered_through(ranges, export.cluster_id, 0)
    # 0 means that the cluster has no checked line from its first commit.
    return end > 0 and export.through <= end


def _ranges_of(exports: Iterable[ErasureExport]) -> list[ErasureExport]:
    """Return what some exports cover, in few exports without records."""
    return list(_joined(map(_without_records, exports)))


def _without_records(export: ErasureExport) -> ErasureExport:
    return replace(_starting_after(export, export.through), after=export.after)


def _starting_after(export: ErasureExport, after: int) -> ErasureExport:
    erasures = tuple(erasure for erasure in export.erasures if erasure.commit_ts > after)
    changes = export.policy_changes
    if changes is not None:
        changes = tuple(change for change in changes if change.commit_ts > after)
    return replace(export, after=after, erasures=erasures, policy_changes=changes)


def _joined(exports: Iterable[ErasureExport]) -> Iterator[ErasureExport]:
    """Join consecutive exports of a cluster whose ranges touch or overlap. Gaps remain."""
    growing: dict[tuple[str, bool], ErasureExport] = {}
    for export in exports:
        series = export.cluster_id, export.policy_changes is None
        last = growing.get(series)
        if last is not None:
            is_adjacent = last.after <= export.after <= last.through
            if is_adjacent and last.record_count < _JOINED_ERASURES_MAX:
                growing[series] = _join(last, export)
                continue
            yield last
        growing[series] = export
    yield from growing.values()


def _join(first: ErasureExport, second: ErasureExport) -> ErasureExport:
    erasures, changes = _union(first.erasures, second.erasures), first.policy_changes
    if changes is not None:
        changes = _union(changes, second.policy_changes or ())
    newest = max(first, second, key=lambda export: (export.through, export.exported_at))
    return replace(newest, after=first.after, erasures=erasures, policy_changes=changes)


def _union(first: tuple[_Record, ...], second: tuple[_Record, ...]) -> tuple[_Record, ...]:
    """Merge two lists of records that are in commit order."""
    if not (first and second) or first[-1].commit_ts < second[0].commit_ts:
        return first + second
    return tuple(sorted(dict.fromkeys(first + second), key=lambda record: record.commit_ts))


def _parse(file: IO[bytes], name: str, warn: Warn) -> Iterator[_Line]:
    """Yield the lines of a file or an object.

    Raises BackupError if one is damaged or missing, the latter only after the last line. Logs may
    be joined in any order, so a line whose neighbor is not next to it takes a second pass.
    """
    wanted_before: dict[str, int] = {}
    wanted_after: dict[str, int] = {}
    last: _Line | None = None
    is_cut_off = False
    for line in _each_line(file, name):
        if line is None:
            is_cut_off = True
            break
        if last is None or line.previous != last.checksum:
            if line.previous:
                wanted_before.setdefault(line.previous, line.number)
            if last is not None and last.is_continued:
                wanted_after.setdefault(last.checksum, last.number)
        last = line
        yield line
    if last is not None and last.is_continued:
        wanted_after.setdefault(last.checksum, last.number)
    if wanted_before or wanted_after:
        _check_links(file, name, wanted_before, wanted_after)
    if is_cut_off:
        warn(f"the last line of {name} is incomplete, as after a crash, and is not used")


def _each_line(file: IO[bytes], name: str) -> Iterator[_Line | None]:
    """Yield each line by itself, and None for a last one whose writing was interrupted."""
    offset = file.seek(0)
    for number, text in enumerate(file, 1):
        # The checksum covers bytes. In joined logs, any line can have a byte order mark.
        content = text.removeprefix(BOM_UTF8)
        try:
            if content.strip():
                start = offset + len(text) - len(content)
                yield _parse_line(content.removesuffix(b"\n"), number, start)
        except _LaterFormatError as error:
            raise BackupError(
                f"line {number} of {name} has format {error}, but this release reads "
                f"{_FORMAT}; nothing was changed. Use the release that wrote it, or a later one"
            ) from None
        except ValueError as error:
            if number == 1:
                _require_utf8(text, name)
            if text.endswith(b"\n") or not _is_interrupted_write(content):
                raise _damage_error(name, number, str(error)) from None
            yield None
        offset += len(text)


def _require_utf8(first_line: bytes, name: str) -> None:
    if first_line.startswith(_LINE_START):
        return  # It is damaged, or was cut off inside a character.
    try:
        text_files.decode(first_line, name)
    except text_files.NotUtf8Error as error:
        raise BackupError(f"{error}. Nothing was changed") from None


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


def _check_links(
    file: IO[bytes], name: str, wanted_before: dict[str, int], wanted_after: dict[str, int]
) -> None:
    """Raise BackupError if a line's neighbor is nowhere in the file.

    `wanted_before` has the checksums that some line must have, and `wanted_after` those that some
    line must continue. Each comes with the number of the line that says so.
    """
    for line in filter(None, _each_line(file, name)):
        wanted_before.pop(line.checksum, None)
        wanted_after.pop(line.previous, None)
    problems = [(number, "the line before it is missing") for number in wanted_before.values()]
    problems += [(n, "the line after it is missing or cut off") for n in wanted_after.values()]
    if problems:
        raise _damage_error(name, *min(problems))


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


@contextmanager
def _locked(log: Path) -> Iterator[IO[bytes]]:
    """Open or create a file, and wait for its lock."""
    while True:
        with open(log, "r+b", opener=_open_or_create) as file:
            lock(file.fileno(), wait=True)
            # A compaction may have replaced it meanwhile.
            if log.exists() and os.path.samestat(os.fstat(file.fileno()), log.stat()):
                yield file
                return


def _append(file: IO[bytes], export: ErasureExport, warn: Warn) -> None:
    last = _intact_last_line(file) if export.after else None
    if last is None:
        ranges, _, last = _read_for_append(file, warn)
        export = _without_known(export, ranges)
    file.seek(0, os.SEEK_END)
    _write_durably(file, encode(export, last.checksum if last else ""))
    if last:
        file.seek(last.flag_offset)
        _write_durably(file, b"1")


def _write_durably(file: IO[bytes], data: bytes) -> None:
    file.write(data)
    file.flush()
    sync(file.fileno())


def _last_text(file: IO[bytes]) -> tuple[int, bytes]:
    """Return the offset and bytes of a file's last line, with a newline but no byte order mark."""
    size = file.seek(0, os.SEEK_END)
    tail = b""
    while len(tail) < size and b"\n" not in tail[:-1]:
        file.seek(max(0, size - 2 * len(tail) - _TAIL_BYTES))
        tail = file.read()
    text = tail[tail.rfind(b"\n", 0, -1) + 1 :].removeprefix(BOM_UTF8)
    return size - len(text), text


def _intact_last_line(file: IO[bytes]) -> _Line | None:
    """Return a file's last line if it has a valid checksum, and was never continued."""
    offset, text = _last_text(file)
    if not text.endswith(b"\n"):
        return None
    try:
        line = _parse_line(text[:-1], number=0, offset=offset)
    except ValueError:
        return None
    return line if line.checksum and not line.is_continued else None


def _read_for_append(file: IO[bytes], warn: Warn) -> tuple[list[ErasureExport], int, _Line | None]:
    """Check a file, and make it end with a complete line.

    Returns the ranges that its lines cover, their number, and the last one. Lines without a
    checksum do not count, so that their erasures are written again with one.
    """
    line_count, last = 0, None

    def exports() -> Iterator[ErasureExport]:
        nonlocal line_count, last
        for line in _parse(file, file.name, warn):
            if line.checksum:
                line_count, last = line_count + 1, line
                yield line.export

    ranges = _ranges_of(exports())
    offset, text = _last_text(file)
    if text and not text.endswith(b"\n"):
        try:
            _parse_line(text, number=0, offset=offset)
        except ValueError:
            file.truncate(offset)
        else:
            file.write(b"\n")
    return ranges, line_count, last


def _without_known(export: ErasureExport, known: list[ErasureExport]) -> ErasureExport:
    if export.policy_changes is not None:
        known = with_policy_changes(known)
    reached = covered_through(known, export.cluster_id, export.after)
    return _starting_after(export, min(reached, export.through))


def _write_compacted(old: IO[bytes], draft: Path, warn: Warn) -> None:
    """Write a file's exports to a new one, joined and durably. Raises BackupError or OSError."""
    draft.unlink(missing_ok=True)
    unchecked: list[ErasureExport] = []
    ranges = []

    def checked_exports() -> Iterator[ErasureExport]:
        for line in _parse(old, old.name, warn):
            if line.checksum:
                yield line.export
            else:
                unchecked.append(line.export)

    with open(draft, "xb", opener=_open_or_create) as new:
        # If root runs the command by hand, the follower must still be able to open the file.
        wanted, actual = os.fstat(old.fileno()), os.fstat(new.fileno())
        has_other_owner = (wanted.st_uid, wanted.st_gid) != (actual.st_uid, actual.st_gid)
        if has_other_owner and hasattr(os, "fchown"):
            os.fchown(new.fileno(), wanted.st_uid, wanted.st_gid)
        shutil.copystat(old.name, draft)
        previous = ""
        for export in _joined(checked_exports()):
            if previous:
                # Mark the line before as continued.
                new.seek(-_FLAG_FROM_END, os.SEEK_END)
                new.write(b"1}\n")
            text = encode(export, previous)
            new.write(text)
            previous = sha256(text[: text.rindex(b',"sha256":')]).hexdigest()
            ranges.append(_without_records(export))
        for export in unchecked:
            # They get no checksum now, because that would vouch for what nothing has checked.
            if not _is_superseded(export, ranges):
                new.write(b"%b%b}\n" % (_LINE_START, _fields_of(export)))
        new.flush()
        sync(new.fileno())


def _replaced_path(log: Path) -> Path:
    """Return where a compaction of 0.15.0 or earlier kept the old file until it had finished."""
    return Path(f"{log.resolve()}.replaced")


def _replaced_lines(log: Path, warn: Warn) -> list[_Line]:
    """Return the lines of the file that an unfinished compaction has left beside a log, if any."""
    try:
        with _replaced_path(log).open("rb") as file:
            return list(_parse(file, file.name, warn))
    except FileNotFoundError:
        return []


def _finish_compaction(log: Path, file: IO[bytes], warn: Warn) -> None:
    """If a compaction was interrupted, add what only the replaced file has, and delete that."""
    replaced = _replaced_path(log)
    if not replaced.exists():
        return
    if not replaced.samefile(log):
        ranges, _, _ = _read_for_append(file, warn)
        with _locked(replaced) as old:
            for line in _parse(old, old.name, warn):
                export = line.export
                reached = covered_through(ranges, export.cluster_id, export.after)
                if line.checksum and reached < export.through:
                    _append(file, export, warn)
        # The compaction may not have made its renaming durable.
        sync_directory(replaced.parent)
    replaced.unlink()
