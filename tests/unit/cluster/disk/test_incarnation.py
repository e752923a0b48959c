"""A disk that kept everything is never taken for an older copy; an older copy always is."""

from __future__ import annotations

import itertools
from random import Random

import pytest
from statehouse_cluster.disk.incarnation import IDS_MAX, Boots, LastSeen, forgotten


def seen(boots: Boots, term: int = 0, acknowledged: int = 0) -> LastSeen:
    return LastSeen("u1", boots.count, boots.current, term, acknowledged)


def started(*ids: str, term: int = 1, last_index: int = 9) -> Boots:
    boots = Boots()
    for boot_id in ids:
        boots = boots.started(boot_id, term, last_index)
    return boots


@pytest.mark.parametrize(
    ("boots", "remembered", "why"),
    [
        (started("a"), seen(started("a")), ""),
        (started("a", "b", "c"), seen(started("a")), ""),
        (started("a"), seen(started("a", "b")), "started 2 times, and this copy knows of 1"),
        (started("a", "x"), seen(started("a", "b")), "start number 2 was not that of this copy"),
        (started("a", "x", "y"), seen(started("a", "b")), "start number 2 was not"),
        (started("a", "b"), seen(started("a"), 1, 9), ""),
        (started("a", "b"), seen(started("a"), 1, 10), "ended at entry 9 in term 1"),
        (started("a", "b", term=2), seen(started("a"), 1, 10), ""),
        (started("a", "b"), seen(started("a"), 2, 1), "acknowledged entry 1 in term 2"),
        (started("a"), seen(started("a"), 1, 50), ""),
    ],
)
def test_what_a_copy_has_forgotten_is_said(boots, remembered, why):
    missing = forgotten(boots, remembered)
    assert (why in missing) if why else missing == ""


def test_an_id_too_old_to_be_shown_decides_nothing():
    boots = started(*map(str, range(IDS_MAX + 5)))
    assert len(boots.ids) == IDS_MAX
    assert forgotten(boots, seen(started("anything"))) == ""
    assert forgotten(boots, LastSeen("u1", 6, "5")) == ""
    assert "start number 6" in forgotten(boots, LastSeen("u1", 6, "another"))


class Disk:
    """A member's disk: its starts, its term, the end of its log, and what it acknowledged."""

    def __init__(self) -> None:
        self.boots, self.term, self.last_index = Boots(), 1, 0

    def copy(self) -> Disk:
        made = Disk()
        made.boots, made.term, made.last_index = self.boots, self.term, self.last_index
        return made

    def step(self, random: Random, ids: itertools.count, peers: list[LastSeen]) -> None:
        """Starts, appends and acknowledges to one peer, or loses its tail to a later term."""
        peer = random.randrange(len(peers))
        match random.choice(("start", "meet", "append", "append", "new term")):
            case "start":
                self.boots = self.boots.started(str(next(ids)), self.term, self.last_index)
            case "append" if peers[peer].boot == self.boots.current:
                self.last_index += 1
                peers[peer] = seen(self.boots, self.term, self.last_index)
            case "new term":
                self.term += 1
                self.last_index -= random.randint(0, self.last_index)
            case "meet":
                assert forgotten(self.boots, peers[peer]) == ""
                peers[peer] = seen(self.boots, peers[peer].term, peers[peer].acknowledged)


def test_an_honest_disk_is_never_refused_and_a_copy_that_lacks_something_always_is():
    refused = 0
    for seed in range(300):
        random, ids, disk = Random(seed), itertools.count(), Disk()
        peers = [seen(Boots())] * 3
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
            lacks = newer_start or newer_entry
            assert bool(forgotten(backup.boots, peer)) == lacks, f"seed {seed}"
            refused += lacks
    assert refused > 100
