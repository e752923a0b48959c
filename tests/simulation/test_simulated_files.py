"""The simulated disk loses only unsynced data, and fails on demand."""

import errno
from pathlib import Path
from random import Random

import pytest
from statehouse_cluster.disk.files import read_file, write_durably

from tests.simulation.files import SECTOR_BYTES, Crash, SimulatedFiles

ROOT = Path("/disk")
A = ROOT / "a"


def outcomes(prepare, observe, count: int = 300) -> set:
    """Return everything that `observe` sees after `prepare` and a crash, over many seeds."""
    observations = set()
    for seed in range(count):
        files = SimulatedFiles(ROOT)
        prepare(files)
        files.crash(Random(seed))
        observations.add(observe(files))
    return observations


def names(files: SimulatedFiles) -> tuple[str, ...]:
    return tuple(files.list_directory(ROOT))


def test_a_durable_write_survives_every_crash():
    assert outcomes(lambda files: write_durably(files, A, b"1"), lambda f: read_file(f, A)) == {
        b"1"
    }


def test_rename_is_atomic():
    def prepare(files: SimulatedFiles) -> None:
        write_durably(files, A, b"old")
        handle = files.create(ROOT / "a.new")
        files.write(handle, 0, b"new")
        files.sync(handle)
        files.rename(ROOT / "a.new", A)

    assert outcomes(prepare, lambda files: read_file(files, A)) == {b"old", b"new"}


def test_unsynced_directory_entry_may_be_lost():
    def prepare(files: SimulatedFiles) -> None:
        files.sync(files.create(A))
        files.sync(files.create(ROOT / "b"))

    assert outcomes(prepare, names) == {(), ("a",), ("b",), ("a", "b")}


def test_unsynced_unlink_may_be_undone():
    def prepare(files: SimulatedFiles) -> None:
        write_durably(files, A, b"1")
        files.unlink(A)

    assert outcomes(prepare, names) == {(), ("a",)}


def test_lost_directory_loses_its_files():
    def prepare(files: SimulatedFiles) -> None:
        files.make_directory(ROOT / "d")
        write_durably(files, ROOT / "d" / "a", b"1")

    def observe(files: SimulatedFiles) -> bool:
        try:
            return read_file(files, ROOT / "d" / "a") == b"1"
        except FileNotFoundError:
            return False

    assert outcomes(prepare, observe) == {True, False}


def test_unsynced_data_is_kept_lost_or_torn_by_sector():
    new = b"n" * (3 * SECTOR_BYTES)

    def prepare(files: SimulatedFiles) -> None:
        write_durably(files, A, b"o" * 10)
        files.write(files.open(A), 10, new)

    observations = outcomes(prepare, lambda files: files.content(A))
    complete = b"o" * 10 + new
    assert b"o" * 10 in observations
    assert complete in observations
    assert any(
        len(content) < len(complete) and complete.startswith(content) for content in observations
    )
    assert any(bytes(SECTOR_BYTES) in content for content in observations)
    assert all(content.startswith(b"o" * 10) for content in observations)
    for content in observations:
        for start in range(0, len(content), SECTOR_BYTES):
            sector = content[max(start, 10) : start + SECTOR_BYTES]
            assert sector.strip(b"n") == b"" or sector.strip(b"\0") == b""


def test_unsynced_truncation_is_atomic():
    def prepare(files: SimulatedFiles) -> None:
        write_durably(files, A, b"0123456789")
        files.truncate(files.open(A), 3)

    assert outcomes(prepare, lambda files: files.content(A)) == {b"0123456789", b"012"}


def test_a_killed_process_loses_its_handles_and_nothing_else():
    files = SimulatedFiles(ROOT)
    handle = files.create(A)
    files.write(handle, 0, b"1")
    files.kill()
    assert files.open_handles == 0
    assert files.content(A) == b"1"
    with pytest.raises(OSError, match="Bad file descriptor"):
        files.write(handle, 0, b"2")


def test_crash_is_deterministic_for_a_seed():
    def run(seed: int) -> bytes:
        files = SimulatedFiles(ROOT)
        write_durably(files, A, b"")
        files.write(files.open(A), 0, b"x" * 5000)
        files.crash(Random(seed))
        return files.content(A)

    assert all(run(seed) == run(seed) for seed in range(50))


def test_the_nth_operation_fails_and_the_next_does_not():
    files = SimulatedFiles(ROOT)
    handle = files.create(A)
    files.fail_at(files.operation_count + 2, errno.EIO)
    files.write(handle, 0, b"1")
    with pytest.raises(OSError, match="Input/output error"):
        files.sync(handle)
    files.sync(handle)


def test_data_of_a_failed_sync_is_readable_but_never_written():
    def prepare(files: SimulatedFiles) -> None:
        write_durably(files, A, b"o" * 3 * SECTOR_BYTES)
        handle = files.open(A)
        files.write(handle, 0, b"n" * 2 * SECTOR_BYTES)
        files.fail_next_sync(errno.EIO)
        with pytest.raises(OSError, match="Input/output error"):
            files.sync(handle)
        files.write(handle, SECTOR_BYTES, b"w")
        files.sync(handle)
        assert files.content(A).strip(b"o") == b"n" * SECTOR_BYTES + written

    written = b"w" + b"n" * (SECTOR_BYTES - 1)
    old = b"o" * SECTOR_BYTES
    assert outcomes(prepare, lambda files: files.content(A)) == {old + written + old}


def test_failed_write_is_partial():
    files = SimulatedFiles(ROOT)
    handle = files.create(A)
    files.fail_at(files.operation_count + 1, errno.ENOSPC)
    with pytest.raises(OSError, match="No space left"):
        files.write(handle, 0, b"12345678")
    assert files.content(A) == b"1234"


def test_all_operations_fail_after_a_crash_until_restart():
    files = SimulatedFiles(ROOT)
    write_durably(files, A, b"old")
    files.crash_at(files.operation_count + 1)
    with pytest.raises(Crash):
        files.open(A)
    with pytest.raises(Crash):
        files.unlink(A)
    files.crash(Random(1))
    assert read_file(files, A) == b"old"
