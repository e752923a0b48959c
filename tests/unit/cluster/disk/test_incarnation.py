"""Rollback detection has no false positives, and detects every copy that has lost state."""

from __future__ import annotations

import itertools
from random import Random

import pytest
from statehouse_cluster.disk.incarnation import IDS_MAX, BootHistory, LastSeen, detect_rollback


def last_seen_of(boots: BootHistory, term: int = 0, acknowledged: int = 0) -> LastSeen:
    return LastSeen("u1", boots.count, boots.current, term, acknowledged)


def started(*ids: str, term: int = 1, last_index: int = 9) -> BootHistory:
    boots = BootHistory()
    for boot_id in ids:
        boots = boots.started(boot_id, term, last_index)
    return boots


@pytest.mark.parametrize(
    ("boots", "last_seen", "expected"),
    [
        (started("a"), last_seen_of(started("a")), ""),
        (started("a", "b", "c"), last_seen_of(started("a")), ""),
        (started("a"), last_seen_of(started("a", "b")), "started 2 times, but this copy records 1"),
        (started("a", "x"), last_seen_of(started("a", "b")), "different boot ID for start 2"),
        (started("a", "x", "y"), last_seen_of(started("a", "b")), "different boot ID for start 2"),
        (started("a", "b"), last_seen_of(started("a"), 1, 9), ""),
        (started("a", "b"), last_seen_of(started("a"), 1, 10), "ended at entry 9 in term 1"),
        (started("a", "b", term=2), last_seen_of(started("a"), 1, 10), ""),
        (started("a", "b"), last_seen_of(started("a"), 2, 1), "acknowledged entry 1 in term 2"),
        (started("a"), last_seen_of(started("a"), 1, 50), ""),
    ],
)
def test_detect_rollback_reports_evidence(boots, last_seen, expected):
    evidence = detect_rollback(boots, last_seen)
    assert (expected in evidence) if expected else evidence == ""


def test_evicted_boot_id_is_ignored():
    boots = started(*map(str, range(IDS_MAX + 5)))
    assert len(boots.ids) == IDS_MAX
    assert detect_rollback(boots, last_seen_of(started("anything"))) == ""
    assert detect_rollback(boots, LastSeen("u1", 6, "5")) == ""
    assert "boot ID for start 6" in detect_rollback(boots, LastSeen("u1", 6, "another"))


class Disk:
    """A model of a data directory: its boot history, term and last log index."""

    def __init__(self) -> None:
        self.boots, self.term, self.last_index = BootHistory(), 1, 0

    def copy(self) -> Disk:
        copy = Disk()
        copy.boots, copy.term, copy.last_index = self.boots, self.term, self.last_index
        return copy

    def step(self, random: Random, ids: itertools.count, peers: list[LastSeen]) -> None:
        """Restart, handshake with a peer, acknowledge an entry, or truncate in a new term."""
        peer = random.randrange(len(peers))
        match random.choice(("start", "handshake", "append", "append", "new term")):
            case "start":
                self.boots = self.boots.started(str(next(ids)), self.term, self.last_index)
            case "append" if peers[peer].boot == self.boots.current:
                self.last_index += 1
                peers[peer] = last_seen_of(self.boots, self.term, self.last_index)
            case "new term":
                self.term += 1
                self.last_index -= random.randint(0, self.last_index)
            case "handshake":
                assert detect_rollback(self.boots, peers[peer]) == ""
                peers[peer] = last_seen_of(self.boots, peers[peer].term, peers[peer].acknowledged)


def test_detects_exactly_the_copies_that_lost_state():
    detected = 0
    for seed in range(300):
        random, ids, disk = Random(seed), itertools.count(), Disk()
        peers = [last_seen_of(BootHistory())] * 3
        disk.boots = disk.boots.started(str(next(ids)), 1, 0)
        for _ in range(30):
            disk.step(random, ids, peers)
        backup, before = disk.copy(), list(peers)
        for _ in range(random.randint(0, 15)):
            disk.step(random, ids, peers)
        backup.boots = backup.boots.started(str(next(ids)), backup.term, backup.last_index)
        for peer, earlier in zip(peers, before, strict=True):
            newer_start = peer.count > earlier.count and peer.count >= backup.boots.count
            newer_entry = (peer.term, peer.acknowledged) > (backup.term, backup.last_index)
            is_stale = newer_start or newer_entry
            assert bool(detect_rollback(backup.boots, peer)) == is_stale, f"seed {seed}"
            detected += is_stale
    assert detected > 100
