"""Fuzz test: a download is safe against arbitrary input from the leader."""

from random import Random

import msgspec
from statehouse_cluster.interfaces import Offer, Position
from statehouse_cluster.network.wire import WireError, frame
from statehouse_cluster.snapshots.download import Download
from statehouse_cluster.snapshots.messages import Manifest, SnapshotFile, encode

from tests.helpers.snapshots import ROOT
from tests.simulation.files import SimulatedFiles

OFFER = Offer("42-3-00000001", Position(42, 3))
NAMES = ("a", "b.sst", "CURRENT", "../escaped", "/etc/passwd", "", "x" * 5000, "a\0")
SIZES = (0, 1, 5, 700, 2**40, 2**60, 2**63, 2**64 - 1, -1)


def random_frame(random: Random) -> bytes:
    """Return a valid, nonsensical or corrupt frame."""
    match random.randrange(6):
        case 0:
            return encode(Manifest(OFFER.snapshot_id, (SnapshotFile("a", 5), SnapshotFile("b", 0))))
        case 1:
            files = [
                (random.choice(NAMES), random.choice(SIZES)) for _ in range(random.randrange(4))
            ]
            snapshot_id = random.choice((OFFER.snapshot_id, "../..", ""))
            return frame(msgspec.msgpack.encode((snapshot_id, files)))
        case 2:
            return frame(random.randbytes(random.choice((0, 1, 5, 700))))
        case 3:
            return frame(b"12345")
        case 4:
            return random.randbytes(50)
        case _:
            return frame(b"12345")[: random.randrange(13)]


def test_random_input_writes_only_inside_directory_and_raises_only_wire_error():
    completed = 0
    for seed in range(1500):
        random = Random(seed)
        disk = SimulatedFiles(ROOT)
        disk.make_directory(ROOT / "incoming")
        download = Download(disk, ROOT / "incoming" / "1", OFFER, lambda path: None)
        for _ in range(random.randrange(1, 5)):
            download.open()
            try:
                while not download.is_done and random.random() < 0.9:
                    download.receive(random_frame(random))
            except WireError:
                pass
            download.close()
        assert disk.open_handles == 0, seed
        assert disk.list_directory(ROOT) == ["incoming"], seed
        assert disk.list_directory(ROOT / "incoming") in ([], ["1"]), seed
        if download.is_complete:
            completed += 1
        if download.problem:
            assert "MiB of disk" in download.problem, seed
            assert disk.list_directory(ROOT / "incoming") == [], seed
    assert completed > 20
