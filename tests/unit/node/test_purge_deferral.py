"""The purge of an erasing delete waits, but never beyond its deadline or for long once needed."""

import asyncio
from types import SimpleNamespace

import pytest
from statehouse._shared.replicated.markers import DEFER_PURGE
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import Erasure
from statehouse_server.node import erasure, purge_deferral
from statehouse_server.node.erasure import ErasureWorker
from statehouse_server.node.purge_deferral import DEFERRAL_S
from statehouse_server.storage.compaction import NotEnoughSpaceError

from tests.helpers.waiting import TIMEOUT_S
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import START_US, Writer, entry_body, system_operation, write

SECOND_US = 1_000_000


class Member:
    """A follower's store and erasure worker, with clocks that the test sets."""

    def __init__(self, directory):
        self.directory, self.elapsed_s, self.clock_error_s = directory, 0, 0
        self.log, self.writer = OnRocksDB(directory), Writer()
        self.log.store.now_us = lambda: self.time_us() + self.clock_error_s * SECOND_US
        self.start()

    def start(self):
        paths = SimpleNamespace(outgoing=self.directory / "out", incoming=self.directory / "in")
        consensus = SimpleNamespace(
            erase_log=lambda _index: None, status=lambda: SimpleNamespace(log_first_index=99)
        )
        self.worker = ErasureWorker(
            None, SimpleNamespace(directory=paths), self.log.store, consensus
        )

    def time_us(self):
        return START_US + int(self.elapsed_s * SECOND_US)

    def erase(self, *, deferred=True, age_s=0, completes=True):
        metadata = Metadata(extra=((DEFER_PURGE, "true"),) if deferred else ())
        at_us = self.time_us() - age_s * SECOND_US
        self.log.commit(self.writer.submit(write("k")), at_us=at_us)
        submission = self.writer.submit(system_operation(Erasure("k")), metadata=metadata)
        self.log.commit(submission, at_us=at_us)
        if completes:
            self.log.apply(entry_body(self.writer.submit(write("l")), at_us=at_us, erases=True))

    def defers(self):
        return asyncio.run(self.worker._is_deferred())

    def prepare_backup(self):
        async def prepare():
            purging = asyncio.create_task(self.worker.clear_disk())
            async with asyncio.timeout(TIMEOUT_S):
                async for _ in self.worker.compact_pending(self.log.store.head.commit_ts):
                    pass
            purging.cancel()

        asyncio.run(prepare())


@pytest.fixture
def member(tmp_path, monkeypatch):
    member = Member(tmp_path)
    monkeypatch.setattr(purge_deferral, "time", SimpleNamespace(monotonic=lambda: member.elapsed_s))
    yield member
    member.log.close()


@pytest.mark.parametrize("clock_error_s", [0, -86_400])
def test_later_deletes_do_not_move_the_deadline(member, clock_error_s):
    member.clock_error_s = clock_error_s
    for member.elapsed_s in (0, DEFERRAL_S / 2, DEFERRAL_S - 1):
        member.erase()
        assert member.defers()
    member.elapsed_s = DEFERRAL_S
    assert not member.defers()


def test_a_member_that_catches_up_late_keeps_the_deadline(member):
    member.elapsed_s = DEFERRAL_S
    member.erase(age_s=100)
    assert member.defers()
    member.elapsed_s += DEFERRAL_S - 100
    assert not member.defers()


def test_a_restart_ends_the_deferral(member):
    member.erase()
    assert member.defers()
    member.elapsed_s += 1
    member.start()
    assert not member.defers()


def test_any_other_erasure_ends_the_deferral_and_the_next_delete_begins_another(member):
    member.erase()
    assert member.defers()
    member.erase(deferred=False)
    member.erase()
    assert not member.defers()
    member.worker._advance()
    member.erase()
    assert member.defers()


def test_a_request_covers_no_later_delete(member):
    member.erase()
    member.worker.request_purge(2**63)
    assert not member.defers()
    member.worker._advance()
    member.erase()
    assert member.defers()


def test_a_backup_goes_on_if_the_purge_has_no_space(member):
    attempts = []

    def compact_erased(after):
        attempts.append(after)
        raise NotEnoughSpaceError("the disk is full")

    member.erase()
    member.log.store.compact_erased = compact_erased
    member.prepare_backup()
    assert attempts


def test_a_backup_goes_on_if_no_leader_completes_the_erasure(member, monkeypatch):
    monkeypatch.setattr(erasure, "_STUCK_S", 0.2)
    member.erase(completes=False)
    member.prepare_backup()
    assert member.log.store.head.erasures == 1
