"""Opens a journal directory at startup: creates it, or loads and validates it.

Leftovers of a crash are removed and logged: temporary files, a torn tail, and segments of a
replaced generation. If there are two generations the newer one wins, because its first segment is
renamed into place only once it is durable. Corruption raises an error and nothing is changed.

The directory is synced before its entries are trusted. If the previous process was killed, they may
exist only in the page cache, and this process's votes and acknowledgements will depend on them.
"""

from collections.abc import Callable
from pathlib import Path

from statehouse_cluster.disk.entries import LogEntry
from statehouse_cluster.disk.files import TEMP_SUFFIX, Files
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.disk.segment import Segment, parse_segment_name
from statehouse_cluster.disk.vote import VOTE_NAME, Vote, load_vote, store_vote

BASE_PAYLOAD = b"\x01"
"""Payload of the base entry of a new or reset log: a no-op."""

_FIRST_GENERATION = 1


def open_directory(
    directory: Path, files: Files, report: Callable[[str], None]
) -> tuple[int, list[Segment], Vote]:
    """Create or load the journal, and return its generation, segments and vote."""
    files.make_directory(directory)
    files.sync_directory(directory.parent)
    files.sync_directory(directory)
    names = files.list_directory(directory)
    on_disk = {name: parsed for name in names if (parsed := parse_segment_name(name)) is not None}
    if on_disk:
        if VOTE_NAME not in names:
            raise JournalCorruptError(directory / VOTE_NAME, 0, "the file is missing")
        vote = load_vote(files, directory)
        generation = max(parsed[0] for parsed in on_disk.values())
        bases = sorted(
            base for file_generation, base in on_disk.values() if file_generation == generation
        )
        segments = _load(directory, generation, bases, files, report)
    else:
        vote = _initial_vote(directory, names, files)
        generation = _FIRST_GENERATION
        segments = [Segment(directory, generation, 0)]
        segments[0].create(files, [LogEntry(BASE_PAYLOAD, 0, 0)])
    replaced = [name for name, parsed in on_disk.items() if parsed[0] != generation]
    _remove_leftovers(directory, replaced, files, report)
    return generation, segments, vote


def _initial_vote(directory: Path, names: list[str], files: Files) -> Vote:
    """The vote file is written before the first segment, so a log without one is always corrupt."""
    vote = Vote(0, None)
    if VOTE_NAME not in names:
        store_vote(files, directory, vote)
    elif load_vote(files, directory) != vote:
        raise JournalCorruptError(directory, 0, "a vote is recorded, but there is no log segment")
    return vote


def _load(
    directory: Path, generation: int, bases: list[int], files: Files, report: Callable[[str], None]
) -> list[Segment]:
    segments: list[Segment] = []
    term, content = 0, b""
    for base_index in bases:
        segment = Segment(directory, generation, base_index)
        if segments and segments[-1].last_index + 1 != base_index:
            reason = (
                f"the segment starts at entry {base_index}, but the previous one ends at "
                f"{segments[-1].last_index}"
            )
            raise JournalCorruptError(segment.path, 0, reason)
        last = base_index == bases[-1]
        content, torn = segment.load(files, last=last)
        if len(segment) == 0 and not (last and segments):
            raise JournalCorruptError(
                segment.path, segment.size_bytes, "the segment has no entries"
            )
        if len(segment) and segment.term_at(base_index) < term:
            reason = f"entry {base_index} has a lower term than the previous entry's term {term}"
            raise JournalCorruptError(segment.path, segment.size_bytes, reason)
        if len(segment):
            term = segment.term_at(segment.last_index)
        if torn:
            report(f"truncated a torn write left by a crash: {torn}")
        segments.append(segment)
    segments[-1].rewrite(files, content)
    return segments


def _remove_leftovers(
    directory: Path, replaced: list[str], files: Files, report: Callable[[str], None]
) -> None:
    """Remove leftover files. No sync is needed: if they reappear, the next start removes them."""
    temporary = [name for name in files.list_directory(directory) if name.endswith(TEMP_SUFFIX)]
    for name in temporary:
        report(f"removed {directory / name}: temporary file left by a crash")
        files.unlink(directory / name)
    for name in replaced:
        report(f"removed {directory / name}: its log was replaced by a snapshot")
        files.unlink(directory / name)
