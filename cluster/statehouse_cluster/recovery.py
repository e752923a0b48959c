"""Brings journal and state machine together at a start.

The journal must hold the entry that the state machine applied last, since everything behind it is
replayed from there. One difference is legitimate: a crash between the install of a snapshot and the
reset of the journal. A note, written before the install, tells that case from damage. Damage is
refused in words.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import msgspec

from statehouse_cluster.disk.files import read_whole, write_durably
from statehouse_cluster.disk.record import WITHOUT_JOURNAL
from statehouse_cluster.interfaces import Entry, Position
from statehouse_cluster.raft.configuration import (
    Configuration,
    apply_changes,
    decode_configuration,
    encode_configuration,
)
from statehouse_cluster.raft.log import APPLICATION, MEMBERSHIP

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from statehouse_cluster.disk.files import Files
    from statehouse_cluster.disk.journal import Journal
    from statehouse_cluster.interfaces import Member, StateMachine

FOUNDING_POSITION = Position(1, 0)
NOTE_FILE = "installing.json"
_APPLY_ENTRIES_MAX = 64


class DivergedError(Exception):
    """Journal and state of this node do not belong together; it must not start."""


class _Note(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    index: int
    term: int


class InstallNote:
    """A file in the data directory that exists while a snapshot is being installed."""

    def __init__(self, data: Path, files: Files) -> None:
        self._data = data
        self._files = files

    def write(self, position: Position) -> None:
        """Writes it durably; call it before the state machine is replaced."""
        payload = msgspec.json.encode(_Note(position.index, position.term))
        write_durably(self._files, self._data / NOTE_FILE, payload)

    def read(self) -> Position | None:
        """The position of the snapshot that was being installed, or None."""
        try:
            note = msgspec.json.decode(read_whole(self._files, self._data / NOTE_FILE), type=_Note)
        except FileNotFoundError:
            return None
        except msgspec.MsgspecError as error:
            raise DivergedError(
                f"{self._data / NOTE_FILE} cannot be read: {error}; remove this member and add a "
                "new one with an empty data directory"
            ) from error
        return Position(note.index, note.term)

    def remove(self) -> None:
        """Removes it durably; call it after the journal was reset."""
        with contextlib.suppress(FileNotFoundError):
            self._files.unlink(self._data / NOTE_FILE)
        self._files.sync_directory(self._data)


def bootstrap(journal: Journal, machine: StateMachine, founders: Configuration) -> None:
    """Puts the first configuration into a founder's new state machine, at position (1, 0).

    No entry holds that configuration, so a joiner must begin with a snapshot. It does: its log
    begins at entry 0, a founder's at entry 1. After a crash on the way the next start repeats this.
    """
    if machine.position() != Position(0, 0) or not founders.members:
        return
    if journal.last_index == 0:
        journal.reset(*FOUNDING_POSITION)
    if journal.first_index == FOUNDING_POSITION.index:
        machine.apply([], FOUNDING_POSITION, encode_configuration(founders))


def reconcile(
    journal: Journal, applied: Position, note: InstallNote, report: Callable[[str], None]
) -> None:
    """Makes sure that the journal holds the applied entry; raises DivergedError if it cannot."""
    first, last = journal.first_index, journal.last_index
    holds = first <= applied.index <= last and journal.term_at(applied.index) == applied.term
    installing = note.read()
    if not holds:
        if installing != applied:
            raise DivergedError(
                f"the state has applied entry {applied.index} of term {applied.term}, but the "
                f"journal holds entries {first} to {last} and not that one: one of the two was "
                f"damaged or comes from elsewhere. {WITHOUT_JOURNAL}"
            )
        report(f"finishing the install of the snapshot at entry {applied.index}")
        journal.reset(*applied)
    if installing is not None:
        note.remove()


def configuration_on_disk(journal: Journal, applied: int, stored: bytes) -> Configuration:
    """The configuration in force: the stored one, and the changes in the log above `applied`."""
    first = max(applied + 1, journal.first_index)
    entries = journal.view(first, max(first, journal.last_index + 1))
    changes = [entry.payload[1:] for entry in entries if entry.payload[:1] == MEMBERSHIP]
    return apply_changes(decode_configuration(stored) if stored else Configuration(), changes)


def make_sole_member(journal: Journal, machine: StateMachine, member: Member) -> None:
    """Ends a cluster on this disk and begins one of this member alone, with the same state.

    Every entry of the log is applied, committed or not: only the lost members could tell which, and
    an entry that was left out might be a write that was acknowledged.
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
    journal.reset(*last)
