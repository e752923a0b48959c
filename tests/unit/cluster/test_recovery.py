"""Tests of reconciling the journal with the state machine at startup."""

from collections.abc import Sequence
from pathlib import Path

import pytest
from statehouse_cluster.disk.entries import APPLICATION
from statehouse_cluster.disk.files import RealFiles
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.disk.record import JournalCorruptError
from statehouse_cluster.disk.segment import segment_name
from statehouse_cluster.interfaces import Member, Position, entry_digest
from statehouse_cluster.raft.configuration import Configuration, decode_configuration
from statehouse_cluster.raft.log import NO_OP
from statehouse_cluster.recovery import DivergedError, InstallMarker, bootstrap, reconcile

INITIAL_CONFIGURATION = Configuration(
    (Member("n1", "u1", "p1", "c1"), Member("n2", "u2", "p2", "c2"))
)


class Machine:
    """A state machine that stores only its position, digest and configuration."""

    def __init__(self, index: int = 0, term: int = 0, last_payload: bytes = b"") -> None:
        self.applied = Position(index, term)
        self._digest = entry_digest(last_payload) if last_payload else 0
        self.configuration = b""

    def position(self) -> Position:
        return self.applied

    def digest(self) -> int:
        return self._digest

    def apply(
        self, entries: Sequence[object], position: Position, configuration: bytes | None
    ) -> list[object]:
        assert list(entries) == []
        self.applied, self.configuration = position, configuration or self.configuration
        return []


@pytest.fixture
def journal(tmp_path: Path) -> Journal:
    return Journal(tmp_path / "journal", RealFiles(), report=print)


@pytest.fixture
def marker(tmp_path: Path) -> InstallMarker:
    return InstallMarker(tmp_path, RealFiles())


def fill(journal: Journal, last: int) -> None:
    for index in range(journal.last_index + 1, last + 1):
        journal.append(b"\x00x", index, 1)
    journal.flush()


def test_initial_member_starts_at_index_one_with_configuration(
    journal: Journal, marker: InstallMarker
) -> None:
    machine = Machine()
    bootstrap(journal, machine, INITIAL_CONFIGURATION)
    assert (journal.first_index, journal.last_index) == (1, 1)
    assert machine.applied == Position(1, 0)
    assert decode_configuration(machine.configuration) == INITIAL_CONFIGURATION
    reconcile(journal, machine, marker, print)


def test_joining_node_starts_at_index_zero_without_configuration(journal: Journal) -> None:
    machine = Machine()
    bootstrap(journal, machine, Configuration())
    assert (journal.first_index, machine.applied, machine.configuration) == (0, Position(0, 0), b"")


def test_interrupted_bootstrap_is_repeated(journal: Journal, marker: InstallMarker) -> None:
    bootstrap(journal, Machine(), INITIAL_CONFIGURATION)
    fill(journal, 5)
    empty_machine = Machine()
    bootstrap(journal, empty_machine, INITIAL_CONFIGURATION)
    assert empty_machine.applied == Position(1, 0)
    assert journal.last_index == 5
    reconcile(journal, empty_machine, marker, print)


def test_lost_state_with_compacted_journal_is_rejected(
    journal: Journal, marker: InstallMarker
) -> None:
    journal.reset(10, 2)
    lost_machine = Machine()
    bootstrap(journal, lost_machine, INITIAL_CONFIGURATION)
    with pytest.raises(DivergedError, match="entries 10 to 10"):
        reconcile(journal, lost_machine, marker, print)


def test_state_ahead_of_journal_is_rejected(journal: Journal, marker: InstallMarker) -> None:
    fill(journal, 3)
    with pytest.raises(DivergedError, match="applied entry 7 of term 1"):
        reconcile(journal, Machine(7, 1, b"x"), marker, print)


def test_state_with_different_term_is_rejected(journal: Journal, marker: InstallMarker) -> None:
    fill(journal, 3)
    with pytest.raises(DivergedError, match="applied entry 2 of term 9"):
        reconcile(journal, Machine(2, 9, b"x"), marker, print)


def test_interrupted_snapshot_install_is_completed(journal: Journal, marker: InstallMarker) -> None:
    fill(journal, 3)
    marker.write(Position(40, 2))
    lines: list[str] = []
    reconcile(journal, Machine(40, 2, b"x"), marker, lines.append)
    assert (journal.first_index, journal.last_index) == (40, 40)
    assert "completing the installation" in lines[0]
    assert marker.read() is None


def test_marker_without_install_leaves_journal_unchanged(
    journal: Journal, marker: InstallMarker
) -> None:
    fill(journal, 3)
    marker.write(Position(40, 2))
    reconcile(journal, Machine(2, 1, b"x"), marker, print)
    assert journal.last_index == 3
    assert marker.read() is None


def test_marker_for_another_snapshot_does_not_excuse_divergence(
    journal: Journal, marker: InstallMarker
) -> None:
    fill(journal, 3)
    marker.write(Position(40, 2))
    with pytest.raises(DivergedError):
        reconcile(journal, Machine(50, 2, b"x"), marker, print)


def test_corrupt_marker_error_names_the_file(
    journal: Journal, marker: InstallMarker, tmp_path: Path
) -> None:
    (tmp_path / "installing.json").write_bytes(b"{")
    with pytest.raises(DivergedError, match=r"installing\.json cannot be read"):
        reconcile(journal, Machine(), marker, print)


def test_state_of_a_copy_with_the_same_index_and_term_is_rejected(
    journal: Journal, marker: InstallMarker
) -> None:
    fill(journal, 3)
    reconcile(journal, Machine(2, 1, b"x"), marker, print)
    with pytest.raises(DivergedError, match="different copies"):
        reconcile(journal, Machine(2, 1, b"y"), marker, print)
    assert (journal.first_index, journal.last_index) == (0, 3)


@pytest.mark.parametrize("how", ["compaction", "snapshot"])
def test_copies_are_told_apart_after_their_different_entries_have_left_the_journal(
    journal: Journal, marker: InstallMarker, tmp_path: Path, how: str
) -> None:
    fill(journal, 3)
    if how == "compaction":
        journal.begin_segment()
        journal.append(NO_OP, 4, 2)
        journal.flush()
        journal.compact_to(4)
    else:
        marker.write(Position(4, 2))
        reconcile(journal, Machine(4, 2, b"x"), marker, print)
    journal.close()
    journal = Journal(tmp_path / "journal", RealFiles(), report=print)
    assert journal.first_index == 4
    reconcile(journal, Machine(4, 2, b"x"), marker, print)
    with pytest.raises(DivergedError, match="different copies"):
        reconcile(journal, Machine(4, 2, b"y"), marker, print)


def test_segments_of_different_copies_are_rejected(tmp_path: Path) -> None:
    for name in ("home", "work"):
        journal = Journal(tmp_path / name, RealFiles(), report=print)
        journal.append(APPLICATION + name.encode(), 1, 1)
        journal.begin_segment()
        fill(journal, 2)
        journal.close()
    (tmp_path / "work" / segment_name(1, 2)).replace(tmp_path / "home" / segment_name(1, 2))
    with pytest.raises(JournalCorruptError, match="different copies"):
        Journal(tmp_path / "home", RealFiles(), report=print)
