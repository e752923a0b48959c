"""Crash tests: the journal is interrupted at every single disk operation.

A script that uses all journal operations runs on the simulated disk, while `Oracle` tracks the
permitted outcomes. After any crash, flushed entries must exist, entries that were never appended
must not, and the term and vote must be either the last stored ones or those being written.
"""

from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

import pytest
from statehouse_cluster.disk.entries import LogEntry
from statehouse_cluster.disk.journal import Journal

from tests.helpers.failure_context import failure_context
from tests.helpers.selection import extended
from tests.simulation.files import Crash, SimulatedFiles

ROOT = Path("/disk")
DIRECTORY = ROOT / "journal"
SEEDS_PER_OPERATION = 3


@dataclass(frozen=True)
class Log:
    """A permitted log: the entries by index, of which those up to `durable` must exist."""

    entries: dict[int, LogEntry]
    durable: int
    first_index_max: int
    """The highest permitted first index."""

    def allows(self, stored: list[LogEntry]) -> bool:
        return (
            stored[0].index <= self.first_index_max
            and stored[-1].index >= self.durable
            and all(self.entries.get(entry.index) == entry for entry in stored)
            and [entry.index for entry in stored]
            == list(range(stored[0].index, stored[0].index + len(stored)))
        )


@dataclass
class Oracle:
    """Drives a journal and tracks the states that a crash may leave."""

    log: Log = field(default_factory=lambda: Log({0: LogEntry(b"\x01", 0, 0)}, 0, 0))
    votes: set[tuple[int, str | None]] = field(default_factory=lambda: {(0, None)})
    logs: list[Log] = field(default_factory=list)
    """Other permitted logs while a reset is in progress."""

    def check(self, journal: Journal) -> None:
        stored = list(journal.view(journal.first_index, journal.last_index + 1))
        assert any(log.allows(stored) for log in (self.log, *self.logs)), (stored, self.log)
        assert (journal.term, journal.vote) in self.votes

    def adopt(self, journal: Journal) -> None:
        """Require everything that a freshly opened journal contains to be durable."""
        stored = list(journal.view(journal.first_index, journal.last_index + 1))
        entries = {entry.index: entry for entry in stored}
        self.log = Log(entries, stored[-1].index, stored[0].index)
        self.logs = []
        self.votes = {(journal.term, journal.vote)}

    def append(self, journal: Journal, payload: bytes, term: int) -> None:
        index = journal.last_index + 1
        entry = LogEntry(payload, index, term)
        self.log = replace(self.log, entries={**self.log.entries, index: entry})
        journal.append(*entry)

    def flush(self, journal: Journal) -> None:
        journal.flush()
        self.log = replace(self.log, durable=journal.last_index)

    def truncate_from(self, journal: Journal, index: int) -> None:
        self.log = replace(self.log, durable=min(self.log.durable, index - 1))
        journal.truncate_from(index)
        retained = {i: entry for i, entry in self.log.entries.items() if i < index}
        self.log = replace(self.log, entries=retained)

    def compact_to(self, journal: Journal, index: int) -> None:
        self.log = replace(self.log, first_index_max=index)
        journal.compact_to(index)

    def reset(self, journal: Journal, index: int, term: int) -> None:
        after = Log({index: LogEntry(b"\x01", index, term)}, index, index)
        self.logs = [after]
        journal.reset(index, term)
        self.log, self.logs = after, []

    def set_term_and_vote(self, journal: Journal, term: int, vote: str | None) -> None:
        self.votes.add((term, vote))
        journal.set_term_and_vote(term, vote)
        self.votes = {(term, vote)}


def open_journal(files: SimulatedFiles) -> Journal:
    return Journal(DIRECTORY, files, segment_bytes=1500, report=lambda line: None)


def script(files: SimulatedFiles, oracle: Oracle) -> None:
    """Use every journal operation, across several segments."""
    journal = open_journal(files)
    for term in (1, 2, 3):
        oracle.set_term_and_vote(journal, term, None)
        oracle.set_term_and_vote(journal, term, f"n{term}")
        for number in range(6):
            oracle.append(journal, b"%d " % number * 20 * number, term)
            oracle.append(journal, bytes(600 * (number % 3)), term)
            oracle.flush(journal)
        oracle.append(journal, b"not flushed", term)
        oracle.truncate_from(journal, journal.last_index - term)
        oracle.append(journal, b"replacement!", term)
        oracle.flush(journal)
    oracle.compact_to(journal, 12)
    oracle.truncate_from(journal, 16)
    for number in range(4):
        oracle.append(journal, bytes(300) + b"x" * 500 + bytes(300 * number), 3)
        oracle.flush(journal)
    oracle.reset(journal, 100, 3)
    for number in range(3):
        oracle.append(journal, b"after the reset %d" % number, 3)
    oracle.flush(journal)
    oracle.reset(journal, 50, 2)
    oracle.append(journal, b"last", 3)
    oracle.flush(journal)
    journal.close()


def recover_and_continue(files: SimulatedFiles, oracle: Oracle, random: Random) -> None:
    """Recover, write more, crash again, and recover again."""
    journal = open_journal(files)
    oracle.check(journal)
    oracle.adopt(journal)
    oracle.append(journal, b"later", 9)
    oracle.flush(journal)
    oracle.set_term_and_vote(journal, 9, "n9")
    oracle.append(journal, bytes(2000), 9)
    files.crash(random)
    journal = open_journal(files)
    oracle.check(journal)
    assert journal.entry(oracle.log.durable).payload == b"later"
    files.kill()


def count_operations(step) -> int:
    files = SimulatedFiles(ROOT)
    step(files)
    return files.operation_count


SCRIPT_OPERATIONS = count_operations(lambda files: script(files, Oracle()))


def run_until(operation: int) -> tuple[SimulatedFiles, Oracle]:
    files, oracle = SimulatedFiles(ROOT), Oracle()
    files.crash_at(operation)
    with pytest.raises(Crash):
        script(files, oracle)
    return files, oracle


def test_script_covers_enough_operations():
    assert SCRIPT_OPERATIONS > 150
    files, oracle = SimulatedFiles(ROOT), Oracle()
    script(files, oracle)
    oracle.check(open_journal(files))


@pytest.mark.parametrize("stride", [7, *extended([1])])
def test_power_loss_at_any_operation_loses_nothing_flushed(stride):
    for operation in range(1, SCRIPT_OPERATIONS + 1, stride):
        for seed in range(SEEDS_PER_OPERATION):
            files, oracle = run_until(operation)
            random = Random(1000 * operation + seed)
            with failure_context(f"operation {operation}, seed {seed}"):
                files.crash(random)
                recover_and_continue(files, oracle, random)


@pytest.mark.parametrize("stride", [41, *extended([4])])
def test_second_power_loss_during_recovery(stride):
    for operation in range(1, SCRIPT_OPERATIONS + 1, stride):
        with failure_context(f"operation {operation}"):
            lose_power_twice(operation)


def lose_power_twice(operation: int) -> None:
    for start_operation in range(1, 80):
        files, oracle = run_until(operation)
        random = Random(1000 * operation + start_operation)
        files.crash(random)
        files.crash_at(files.operation_count + start_operation)
        try:
            open_journal(files)
        except Crash:
            files.crash(random)
            recover_and_continue(files, oracle, random)
        else:
            return
    pytest.fail("recovery takes more operations than were tried")


@pytest.mark.parametrize("stride", [7, *extended([1])])
def test_entries_recovered_after_kill_are_durable(stride):
    """Votes and acknowledgements may depend on recovered data as soon as the journal is open."""
    for operation in range(1, SCRIPT_OPERATIONS + 1, stride):
        for seed in range(SEEDS_PER_OPERATION):
            files, oracle = run_until(operation)
            files.kill()
            with failure_context(f"operation {operation}, seed {seed}"):
                journal = open_journal(files)
                oracle.check(journal)
                oracle.adopt(journal)
                files.crash(Random(1000 * operation + seed))
                oracle.check(open_journal(files))
