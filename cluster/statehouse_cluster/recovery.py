"""Reconciles the journal with the state machine at startup.

The journal must contain the last applied entry, because replay resumes after it. The only
legitimate exception is a crash between installing a snapshot and resetting the journal. A marker
file, written before the installation, distinguishes that case from corruption.

Raft identifies an entry by its index and term, but two copies of a directory that both ran have
used the same ones for different entries. So the content is compared too.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from statehouse_cluster.disk.entries import APPLICATION
from statehouse_cluster.disk.files import Files, read_file, write_durably
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import LOST_JOURNAL_ADVICE
from statehouse_cluster.interfaces import Entry, Member, Position, StateMachine
from statehouse_cluster.raft.configuration import (
    Configuration,
    apply_changes,
    decode_configuration,
    encode_configuration,
)
from statehouse_cluster.raft.log import MEMBERSHIP

BOOTSTRAP_POSITION = Position(1, 0)
MARKER_FILE = "installing.json"
_APPLY_ENTRIES_MAX = 64


class DivergedError(Exception):
    """The journal and the state machine do not match, so the node must not start."""


class _Marker(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    index: int
    term: int


class InstallMarker:
    """A marker file in the data directory that exists while a snapshot is being installed."""

    def __init__(self, data: Path, files: Files) -> None:
        self._data = data
        self._files = files

    def write(self, position: Position) -> None:
        """Write the marker durably. Call this before replacing the state machine."""
        payload = msgspec.json.encode(_Marker(position.index, position.term))
        write_durably(self._files, self._data / MARKER_FILE, payload)

    def read(self) -> Position | None:
        """Return the position of the snapshot that was being installed, or None."""
        try:
            marker = msgspec.json.decode(
                read_file(self._files, self._data / MARKER_FILE), type=_Marker
            )
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise DivergedError(
                f"{self._data / MARKER_FILE} cannot be read: {error}; remove this member and add a "
                "new one with an empty data directory"
            ) from error
        return Position(marker.index, marker.term)

    def remove(self) -> None:
        """Remove the marker durably. Call this after resetting the journal."""
        with contextlib.suppress(FileNotFoundError):
            self._files.unlink(self._data / MARKER_FILE)
        self._files.sync_directory(self._data)


def bootstrap(journal: Journal, machine: StateMachine, initial: Configuration) -> None:
    """Store the initial configuration in an initial member's new state machine, at (1, 0).

    No log entry contains this configuration, so a joining node must start from a snapshot. It
    always does, because its log starts at index 0 and an initial member's at index 1. If a crash
    interrupts this function, the next start repeats it.
    """
    if machine.position() != Position(0, 0) or not initial.members:
        return
    if journal.last_index == 0:
        journal.reset(*BOOTSTRAP_POSITION)
    if journal.first_index == BOOTSTRAP_POSITION.index:
        machine.apply([], BOOTSTRAP_POSITION, encode_configuration(initial))


def reconcile(
    journal: Journal, machine: StateMachine, marker: InstallMarker, report: Callable[[str], None]
) -> None:
    """Ensure that the journal contains the last applied entry, or raise DivergedError."""
    applied, pending_install = machine.position(), marker.read()
    if pending_install == applied and not _contains(journal, applied):
        report(f"completing the installation of the snapshot at entry {applied.index}")
        journal.reset(*applied, machine.digest())
    check_applied(journal, applied, machine.digest())
    if pending_install is not None:
        marker.remove()


def check_applied(journal: Journal, applied: Position, digest: int) -> None:
    """Raise DivergedError unless this journal produced a state with this position and digest."""
    if not _contains(journal, applied):
        raise DivergedError(
            f"the state has applied entry {applied.index} of term {applied.term}, but the "
            f"journal (entries {journal.first_index} to {journal.last_index}) does not contain it: "
            f"one of the two is corrupt, or belongs to another node or copy. {LOST_JOURNAL_ADVICE}"
        )
    if journal.digest_at(applied.index) != digest:
        raise DivergedError(
            "the journal and the state are from different copies of the data directory: their "
            f"histories differ at or before entry {applied.index}. Nothing was applied or removed. "
            f"If one of the copies is complete and current, use that. {LOST_JOURNAL_ADVICE}"
        )


def _contains(journal: Journal, position: Position) -> bool:
    index, term = position
    return journal.first_index <= index <= journal.last_index and journal.term_at(index) == term


def configuration_on_disk(journal: Journal, applied: int, stored: bytes) -> Configuration:
    """Return the current configuration: the stored one plus the logged changes after `applied`."""
    first = max(applied + 1, journal.first_index)
    entries = journal.view(first, max(first, journal.last_index + 1))
    changes = [entry.payload[1:] for entry in entries if entry.payload[:1] == MEMBERSHIP]
    return apply_changes(decode_configuration(stored) if stored else Configuration(), changes)


def make_sole_member(journal: Journal, machine: StateMachine, member: Member) -> None:
    """Turn this node's data into a new single-member cluster with the same state.

    Every log entry is applied, committed or not. Only the lost members knew which were committed,
    and a skipped entry could be an acknowledged write.
    """
    last = Position(journal.last_index, journal.term_at(journal.last_index))
    applied = machine.position().index
    level = configuration_on_disk(journal, applied, machine.configuration()).level
    for first in range(machine.position().index + 1, last.index + 1, _APPLY_ENTRIES_MAX):
        entries = list(journal.view(first, min(first + _APPLY_ENTRIES_MAX, last.index + 1)))
        commands = [
            Entry(entry.index, entry.term, entry.payload[1:])
            for entry in entries
            if entry.payload[:1] == APPLICATION
        ]
        machine.apply(commands, Position(entries[-1].index, entries[-1].term), None)
    machine.apply([], last, encode_configuration(Configuration((member,), level=level)))
    machine.sync()
    journal.reset(*last, machine.digest())
