"""The backup file format: round trips, resuming, and detection of truncation and corruption."""

import io
import shutil
import subprocess
import tarfile
from dataclasses import replace
from hashlib import sha256

import pytest
from statehouse._shared.backup import backup_format as backup_file
from statehouse._shared.backup.backup_format import (
    FORMAT,
    BackupError,
    Manifest,
    Reader,
    Writer,
    resume,
)

from tests.unit.sdk.shared.backup_files import MANIFEST_FIELDS, add, arbitrary_content  # noqa: F401


def write(path, content=b"rows" * 1000):
    with path.open("wb") as file:
        writer = Writer(file)
        files = (add(writer, "1.sst", content), add(writer, "CURRENT", b"MANIFEST-1"))
        writer.finish(Manifest(**MANIFEST_FIELDS, files=files))
    return path


def verify(path):
    """Verify a backup and return the total size of its files."""
    with Reader(path) as reader:
        return sum(reader.check())


def error_message(path):
    with pytest.raises(BackupError) as raised:
        verify(path)
    return str(raised.value)


def test_round_trip(tmp_path):
    with Reader(write(tmp_path / "a")) as reader:
        contents = {file.name: b"".join(reader.read(file)) for file in reader.manifest.files}
    assert contents == {"1.sst": b"rows" * 1000, "CURRENT": b"MANIFEST-1"}
    assert reader.manifest.commit_ts == 7
    fingerprint = sha256(b"rows" * 1000).digest()
    assert [file.fingerprint for file in reader.manifest.files] == [fingerprint, b""]


def test_short_writes_are_completed(tmp_path):
    class NearlyFull(io.FileIO):
        def write(self, data):
            return super().write(data[:1000])

    with NearlyFull(tmp_path / "a", "w+") as file:
        writer = Writer(file)
        files = (add(writer, "1.sst", b"rows" * 1000),)
        writer.finish(Manifest(**MANIFEST_FIELDS, files=files))
    assert verify(tmp_path / "a") == 4000


def test_tar_and_sha256sum_can_verify_a_backup(tmp_path):
    write(tmp_path / "a")
    checker = shutil.which("sha256sum") or "shasum --algorithm 256"  # before macOS 15
    command = f"tar xf a && {checker} --check --strict SHA256SUMS"
    result = subprocess.run(command, shell=True, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert result.stdout.count("OK") == 3


def test_truncation_and_bit_flips_are_detected(tmp_path):
    path = write(tmp_path / "a", b"rows" * 200)
    archive_bytes = path.read_bytes()
    used_bytes = len(archive_bytes) - 2 * 512
    for size in range(0, used_bytes, 97):
        path.write_bytes(archive_bytes[:size])
        assert "backup" in error_message(path)
    with tarfile.open(fileobj=io.BytesIO(archive_bytes)) as archive:
        contents = [(member.offset_data, member.size) for member in archive]
    for start, size in contents:
        for offset in range(start, start + size, 41):
            path.write_bytes(
                archive_bytes[:offset]
                + bytes([archive_bytes[offset] ^ 1])
                + archive_bytes[offset + 1 :]
            )
            assert "corrupt" in error_message(path) or "complete" in error_message(path), offset


def test_other_files_and_modified_format_number_are_rejected(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(b"something else" * 100)
    assert "is not a complete backup" in error_message(path)
    with path.open("wb") as file:
        writer = Writer(file)
        writer.finish(Manifest(**MANIFEST_FIELDS, files=()))
    path.write_bytes(path.read_bytes().replace(b'"format": %d' % FORMAT, b'"format": 0'))
    assert "corrupt" in error_message(path)


def test_incremental_backup_requires_its_base(tmp_path):
    with Reader(write(tmp_path / "monday")) as reader:
        table, _ = reader.manifest.files
    incremental_path = tmp_path / "tuesday"
    with incremental_path.open("wb") as file:
        writer = Writer(file)
        current = add(writer, "CURRENT", b"MANIFEST-2")
        writer.finish(Manifest(**MANIFEST_FIELDS, files=(replace(table, backup="monday"), current)))
    assert verify(incremental_path) == 4010
    (tmp_path / "monday").rename(tmp_path / "elsewhere")
    assert "monday is missing; copy it to that path" in error_message(incremental_path)
    write(tmp_path / "monday", b"other rows")
    assert "not the expected base backup" in error_message(incremental_path)


def test_abandoned_entry_in_a_pipe_can_be_rewritten(tmp_path):
    class Pipe(io.BytesIO):
        def seekable(self):
            return False

    pipe = Pipe()
    writer = Writer(pipe)
    writer.begin("1.sst", sha256(b"x" * 3000).digest(), 3000)
    writer.write(b"half")
    writer.abandon()
    writer.abandon()
    files = (add(writer, "1.sst", b"x" * 3000),)
    writer.finish(Manifest(**MANIFEST_FIELDS, files=files))
    (tmp_path / "a").write_bytes(pipe.getvalue())
    assert verify(tmp_path / "a") == 3000


def test_interrupted_backup_resumes_with_its_complete_tables(tmp_path):
    path = tmp_path / "a"
    with path.open("w+b") as file:
        writer = Writer(file)
        add(writer, "1.sst", b"x" * 3000)
        add(writer, "2.sst", b"erased since")
        writer.begin("3.sst", b"3" * 32, 5000)
        writer.write(b"half")
    with path.open("r+b") as file:
        writer, tables = resume(file)
        assert [table.size_bytes for table in tables] == [3000, 12]
        writer.finish(Manifest(**MANIFEST_FIELDS, files=(tables[0],)))
    assert verify(path) == 3000
    # Data that the finished backup does not need must not remain in the file.
    assert b"erased since" not in path.read_bytes()
    assert b"half" not in path.read_bytes()


def test_resume_ignores_tables_torn_by_power_loss(tmp_path, monkeypatch):
    """After power loss, any part of the unsynced data may have been replaced by zeros."""
    path, synced_contents, complete_digests = tmp_path / "a", [b""], []
    monkeypatch.setattr(backup_file, "sync", lambda _: synced_contents.append(path.read_bytes()))
    with path.open("w+b") as file:
        writer, _ = resume(file)
        for content in (b"rows" * 10_000, b"more" * 10_000):
            tail = content[-backup_file.FINGERPRINTED_BYTES :]
            writer.begin("1.sst", sha256(tail).digest(), len(content))
            writer.write(content)
            file.flush()
            on_disk = bytearray(path.read_bytes())
            lost_range = slice(len(synced_contents[-1]) + 512, len(on_disk) - len(tail))
            on_disk[lost_range] = bytes(len(on_disk[lost_range]))
            (tmp_path / "b").write_bytes(on_disk)
            with (tmp_path / "b").open("r+b") as torn_file:
                assert [table.sha256 for table in resume(torn_file)[1]] == complete_digests
            complete_digests.append(writer.end().sha256)


def test_writing_more_than_the_declared_size_fails():
    writer = Writer(io.BytesIO())
    writer.begin("1.sst", bytes(32), 3)
    with pytest.raises(ValueError, match=r"1\.sst has more than 3 bytes"):
        writer.write(b"four")
