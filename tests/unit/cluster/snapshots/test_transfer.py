"""Under any failure, a snapshot arrives complete or not at all, and pins the log only as needed."""

import errno
from pathlib import Path
from random import Random

import pytest
from statehouse_cluster.interfaces import Position
from statehouse_cluster.network.wire import FrameReader, WireError
from statehouse_cluster.snapshots import transfer
from statehouse_cluster.snapshots.messages import Request, encode
from statehouse_cluster.snapshots.transfer import DownloadedSnapshot

from tests.helpers.snapshots import RESERVE_BYTES, ROOT, SnapshotNode

MIB = 1024 * 1024
FILES = {
    "CURRENT": b"MANIFEST-1\n",
    "empty": b"",
    "000001.sst": Random(1).randbytes(3 * MIB + 5),
    "000002.sst": Random(2).randbytes(2 * MIB),
}
SMALL = {"CURRENT": b"MANIFEST-1\n", "empty": b"", "000001.sst": b"row" * 100}
"""The files of a small snapshot."""
TOTAL_BYTES = sum(map(len, FILES.values()))


@pytest.fixture
def leader() -> SnapshotNode:
    return SnapshotNode("n1", FILES)


@pytest.fixture
def follower() -> SnapshotNode:
    return SnapshotNode("n2")


def stored(node: SnapshotNode, directory: Path) -> dict[str, bytes]:
    return {
        name: node.disk.content(directory / name) for name in node.disk.list_directory(directory)
    }


def incoming(node: SnapshotNode) -> list[str]:
    return node.disk.list_directory(ROOT / "incoming")


def download(leader: SnapshotNode, follower: SnapshotNode) -> DownloadedSnapshot:
    """Retry until the snapshot has been downloaded, and return it."""
    for _ in range(100):
        leader.offer(follower)
        if follower.fetches:
            leader.transfer(follower)
        if fetched := follower.snapshots.take_fetched():
            return fetched
        leader.wait(transfer.RETRY_S)
        follower.wait(transfer.RETRY_S)
    raise AssertionError(f"no snapshot arrived; {leader.log_lines}, {follower.log_lines}")


def test_all_files_arrive_unchanged(leader, follower):
    assert leader.offer(follower)
    leader.transfer(follower)
    fetched = follower.snapshots.take_fetched()
    assert fetched.position == Position(42, 3)
    assert stored(follower, fetched.directory) == FILES
    assert leader.snapshots.progress("n2") == ("snapshot", TOTAL_BYTES, TOTAL_BYTES)
    assert follower.snapshots.take_fetched() is None


def test_downloaded_snapshot_is_durable(leader, follower):
    leader.offer(follower)
    leader.transfer(follower)
    fetched = follower.snapshots.take_fetched()
    follower.disk.crash(Random(1))
    assert stored(follower, fetched.directory) == FILES


def test_data_corrupted_in_transit_never_reaches_a_file(leader, follower):
    for offset in (3, 200, 400, -1):
        leader.corrupt_at = offset
        leader.offer(follower)
        leader.transfer(follower, 3)
        assert (
            "wrong checksum" in follower.log_lines[-1]
            or "exceeds the limit" in follower.log_lines[-1]
        )
        follower.wait(transfer.RETRY_S)
        leader.corrupt_at = None
    assert stored(follower, download(leader, follower).directory) == FILES


@pytest.mark.parametrize("frames_max", [0, 1, 2, 3, 4, 5, 6])
def test_resume_sends_only_missing_data(leader, follower, frames_max):
    leader.offer(follower)
    leader.transfer(follower, frames_max)
    assert follower.snapshots.take_fetched() is None
    follower.wait(transfer.RETRY_S)
    leader.offer(follower)
    leader.transfer(follower)
    assert stored(follower, follower.snapshots.take_fetched().directory) == FILES
    assert leader.sent_bytes < TOTAL_BYTES + MIB // 2, "something was sent twice"


def test_only_new_bytes_count_as_progress(leader, follower):
    now, receivers_since = leader.snapshots._clock, leader.snapshots.receivers_since
    leader.offer(follower)
    assert receivers_since(now() - 1) == ["n2"]
    for frames, receivers in ((3, ["n2"]), (3, []), (5, ["n2"])):
        leader.wait(2)
        restarted = SnapshotNode("n2")
        leader.offer(restarted)
        assert receivers_since(now() - 1) == []
        leader.transfer(restarted, frames)
        assert receivers_since(now() - 1) == receivers


def test_resume_does_not_reread_downloaded_data(leader, follower):
    """If every resume verified all earlier data again, a large transfer might never finish."""
    reads: list[int] = []
    read = follower.disk.read
    follower.disk.read = lambda *arguments: reads.append(1) or read(*arguments)
    while follower.snapshots.take_fetched() is None:
        leader.offer(follower)
        if follower.fetches:
            leader.transfer(follower, 2)
        follower.wait(transfer.RETRY_S)
    assert reads == []
    assert leader.sent_bytes < TOTAL_BYTES + MIB


def test_partial_downloads_from_earlier_leaders_are_removed(follower):
    for name in ("n1", "n3", "n4"):
        leader = SnapshotNode(name, FILES)
        leader.offer(follower)
        leader.transfer(follower, 3)
        assert len(incoming(follower)) == 1
        follower.wait(transfer.RETRY_S)


def test_partial_download_is_removed_when_offers_stop(leader, follower):
    leader.offer(follower)
    leader.transfer(follower, 3)
    follower.wait(transfer.IDLE_S + 1)
    assert incoming(follower) == []


def test_partial_download_is_removed_even_if_the_next_never_starts(leader, follower):
    leader.offer(follower)
    leader.transfer(follower, 3)
    next_leader = SnapshotNode("n3", FILES)
    next_leader.offer(follower)
    next_leader.transfer(follower, 0)
    follower.wait(transfer.IDLE_S + 1)
    assert incoming(follower) == []


def test_snapshot_that_was_not_installed_is_removed(leader, follower):
    leader.offer(follower)
    leader.transfer(follower)
    follower.snapshots.take_fetched()
    follower.wait(0)
    assert incoming(follower) == []


def test_failed_removal_is_retried(leader, follower):
    leader.offer(follower)
    leader.transfer(follower)
    follower.snapshots.take_fetched()
    follower.disk.fail_at(follower.disk.operation_count + 1, errno.EIO)
    follower.wait(0)
    assert incoming(follower)
    follower.wait(transfer.RETRY_S)
    assert incoming(follower) == []


def test_download_continues_after_leader_change(leader, follower):
    """A download that restarted on every leader change might never finish."""
    leader.offer(follower)
    next_leader = SnapshotNode("n3", FILES)
    next_leader.machine.index = 60
    next_leader.offer(follower)
    leader.transfer(follower)
    assert follower.snapshots.take_fetched().position == Position(42, 3)


def test_complete_download_is_kept_when_new_leader_offers_another(leader, follower):
    leader.offer(follower)
    leader.transfer(follower)
    SnapshotNode("n3", FILES).offer(follower)
    assert stored(follower, follower.snapshots.take_fetched().directory) == FILES


def test_download_switches_to_new_leader_when_old_one_is_gone(leader, follower):
    leader.offer(follower)
    next_leader = SnapshotNode("n3", FILES)
    next_leader.machine.index = 60
    next_leader.offer(follower)
    leader.transfer(follower, 3)
    next_leader.offer(follower)
    next_leader.transfer(follower)
    assert follower.snapshots.take_fetched().position == Position(60, 3)


def test_transfer_recovers_from_disk_error_on_leader():
    for operation in range(1, 30):
        leader, follower = SnapshotNode("n1", SMALL), SnapshotNode("n2")
        leader.machine.fails_after = operation
        assert stored(follower, download(leader, follower).directory) == SMALL, operation


def test_unreadable_checkpoint_is_recreated(leader, follower):
    leader.offer(follower)
    (name,) = leader.disk.list_directory(ROOT / "outgoing")
    leader.disk.lose(ROOT / "outgoing" / name / "000001.sst")
    download(leader, follower)
    assert leader.disk.list_directory(ROOT / "outgoing") != [name]


def test_follower_without_disk_space_reports_it_and_pins_nothing(leader, follower):
    follower.disk.available_bytes = MIB
    leader.offer(follower)
    assert leader.snapshots.pinned_index() == 42
    leader.transfer(follower)
    leader.offer(follower)
    leader.transfer(follower)
    assert "it needs 70 MiB of disk, 1 MiB are free" in leader.snapshots.problem("n2")
    assert leader.snapshots.pinned_index() is None
    assert incoming(follower) == []
    assert not leader.offer(follower)
    leader.wait(0)
    assert leader.disk.list_directory(ROOT / "outgoing") == []

    follower.disk.available_bytes = 2**40
    follower.wait(transfer.FAILURE_BACKOFF_S)
    leader.snapshots.forget("n2")
    assert leader.snapshots.problem("n2") == "", "adding the node again clears its error"
    assert leader.offer(follower)
    leader.transfer(follower)
    assert stored(follower, follower.snapshots.take_fetched().directory) == FILES
    assert leader.snapshots.problem("n2") == ""


def test_download_aborts_when_disk_fills_up_to_the_reserve(leader, follower):
    leader.offer(follower)
    write = follower.disk.write

    def write_and_fill(handle: int, offset: int, data: bytes) -> None:
        write(handle, offset, data)
        follower.disk.available_bytes = RESERVE_BYTES

    follower.disk.write = write_and_fill
    leader.transfer(follower)
    assert "65 MiB of disk, 64 MiB are free" in follower.snapshots._incoming.download.problem
    assert incoming(follower) == []


def test_leader_creates_no_checkpoint_below_disk_reserve(leader, follower):
    """Files that the database has deleted use disk space for as long as the checkpoint exists."""
    leader.offer(follower)
    leader.disk.available_bytes = RESERVE_BYTES - 1
    assert not leader.offer(follower)
    assert leader.snapshots.pinned_index() is None
    assert leader.disk.list_directory(ROOT / "outgoing") == []
    assert "the leader has 63 MiB of disk left" in leader.snapshots.problem("n2")
    leader.disk.available_bytes = 2**40
    assert leader.offer(follower)
    assert leader.snapshots.problem("n2") == ""


def test_disk_error_on_follower_is_cleaned_up_and_reported():
    reported = 0
    for operation in range(1, 30):
        leader, follower = SnapshotNode("n1", SMALL), SnapshotNode("n2")
        leader.offer(follower)
        follower.disk.fail_at(follower.disk.operation_count + operation, errno.ENOSPC)
        leader.transfer(follower)
        if problem := follower.snapshots._incoming.download.problem:
            assert "No space left" in problem
            assert incoming(follower) == [], operation
            leader.offer(follower)
            leader.transfer(follower)
            assert leader.snapshots.problem("n2") == problem
            reported += 1
        follower.disk.kill()
        assert stored(follower, download(leader, follower).directory) == SMALL, operation
    assert reported > 10


def test_preparing_is_reported_as_its_own_phase(leader, follower):
    """The learner's timeout must not count the time that the leader spends preparing."""
    leader.machine.is_prepared = False
    for _ in range(100):
        assert not leader.offer(follower)
        assert leader.snapshots.progress("n2") == ("preparing", 0, 0)
        leader.wait(transfer.RETRY_S)
    leader.wait(1)
    assert leader.snapshots.progress("n2") == ("snapshot", 0, 0), "the offers have stopped"
    leader.machine.is_prepared = True
    assert leader.offer(follower)
    assert leader.snapshots.progress("n2") == ("snapshot", 0, TOTAL_BYTES)


def test_invalid_snapshot_is_reported_to_leader_and_downloaded_again(leader, follower):
    leader.offer(follower)
    leader.transfer(follower)
    invalid = follower.snapshots.take_fetched()
    follower.snapshots.reject("the database is corrupt")
    assert incoming(follower) == []
    leader.offer(follower)
    leader.transfer(follower)
    assert leader.snapshots.problem("n2") == "it cannot be installed: the database is corrupt"
    leader.wait(transfer.FAILURE_BACKOFF_S)
    follower.wait(transfer.FAILURE_BACKOFF_S)
    assert download(leader, follower).directory != invalid.directory


def test_log_is_pinned_while_snapshot_is_in_use(leader, follower):
    assert leader.snapshots.pinned_index() is None
    leader.offer(follower)
    assert leader.snapshots.pinned_index() == 42
    leader.wait(transfer.IDLE_S + 1)
    assert leader.snapshots.pinned_index() is None
    assert leader.disk.list_directory(ROOT / "outgoing") == []


def test_snapshot_older_than_log_is_recreated(leader, follower):
    leader.offer(follower)
    leader.machine.index = 60
    assert leader.snapshots.offer_for("n2", 50).position.index == 60


def test_only_offered_snapshot_is_served(leader, follower):
    leader.offer(follower)
    snapshot_id = follower.fetches[0].download.offer.snapshot_id
    (request,) = FrameReader().feed(encode(Request(0)))
    for name, requested_id in (("n7", snapshot_id), ("n2", "1-1-00000000")):
        with pytest.raises(WireError, match="which was not offered to it"):
            list(leader.snapshots.respond(name, requested_id, request))
    assert len(list(leader.snapshots.respond("n2", snapshot_id, request))) > 3
