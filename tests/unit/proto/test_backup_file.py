"""A backup file says what it holds; what is missing, damaged or left over in it is noticed."""

from __future__ import annotations

import io
import subprocess
import tarfile
from dataclasses import replace
from hashlib import sha256

import pytest
from statehouse._backup_format import BackupRefused, Manifest, Reader, Writer, resume

from statehouse import _backup_format as backup_file

FACTS = {
    "cluster_id": "c",
    "node_name": "n1",
    "node_uuid": "u1",
    "commit_ts": 7,
    "committed_at_us": 1,
    "chain_head": "ab",
    "store_format": 4,
}


def add(writer, name, content):
    """Adds a file; a short table's fingerprint is that of all of it."""
    is_table = name.endswith(".sst")
    writer.begin(name, sha256(content).digest() if is_table else b"", len(content))
    writer.write(content)
    return writer.end()


def write(path, content=b"rows" * 1000):
    with path.open("wb") as file:
        writer = Writer(file)
        files = (add(writer, "1.sst", content), add(writer, "CURRENT", b"MANIFEST-1"))
        writer.finish(Manifest(**FACTS, files=files))
    return path


def checked(path):
    """The bytes that a sound backup consists of."""
    with Reader(path) as reader:
        return sum(reader.check())


def refusal(path):
    with pytest.raises(BackupRefused) as refused:
        checked(path)
    return str(refused.value)


def test_what_was_written_is_read(tmp_path):
    with Reader(write(tmp_path / "a")) as reader:
        contents = {file.name: b"".join(reader.read(file)) for file in reader.manifest.files}
    assert contents == {"1.sst": b"rows" * 1000, "CURRENT": b"MANIFEST-1"}
    assert reader.manifest.commit_ts == 7
    table = sha256(b"rows" * 1000).digest()
    assert [file.fingerprint for file in reader.manifest.files] == [table, b""]


def test_a_disk_that_takes_a_part_of_a_write_is_given_the_rest(tmp_path):
    class NearlyFull(io.FileIO):
        def write(self, data):
            return super().write(data[:1000])

    with NearlyFull(tmp_path / "a", "w+") as file:
        writer = Writer(file)
        files = (add(writer, "1.sst", b"rows" * 1000),)
        writer.finish(Manifest(**FACTS, files=files))
    assert checked(tmp_path / "a") == 4000


def test_usual_tools_unpack_and_check_it(tmp_path):
    write(tmp_path / "a")
    command = "tar xf a && sha256sum --check --strict SHA256SUMS"
    done = subprocess.run(command, shell=True, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("OK") == 3


def test_no_cut_and_no_changed_byte_passes(tmp_path):
    path = write(tmp_path / "a", b"rows" * 200)
    whole = path.read_bytes()
    used = len(whole) - 2 * 512
    for size in range(0, used, 97):
        path.write_bytes(whole[:size])
        assert "backup" in refusal(path)
    with tarfile.open(fileobj=io.BytesIO(whole)) as archive:
        contents = [(member.offset_data, member.size) for member in archive]
    for start, size in contents:
        for place in range(start, start + size, 41):
            path.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
            assert "damaged" in refusal(path) or "whole" in refusal(path), place


def test_another_file_and_a_later_form_are_refused_in_words(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(b"something else" * 100)
    assert "is no whole backup" in refusal(path)
    with path.open("wb") as file:
        writer = Writer(file)
        writer.finish(Manifest(**FACTS, files=()))
    path.write_bytes(path.read_bytes().replace(b'"format": 1', b'"format": 2'))
    assert "damaged" in refusal(path)


def test_a_later_backup_needs_the_earlier_one_beside_it(tmp_path):
    with Reader(write(tmp_path / "monday")) as reader:
        table, _ = reader.manifest.files
    later = tmp_path / "tuesday"
    with later.open("wb") as file:
        writer = Writer(file)
        current = add(writer, "CURRENT", b"MANIFEST-2")
        writer.finish(Manifest(**FACTS, files=(replace(table, backup="monday"), current)))
    assert checked(later) == 4010
    (tmp_path / "monday").rename(tmp_path / "elsewhere")
    assert "monday is missing: put it there" in refusal(later)
    write(tmp_path / "monday", b"other rows")
    assert "another backup than it was" in refusal(later)


def test_a_broken_entry_in_a_pipe_is_written_again(tmp_path):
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
    writer.finish(Manifest(**FACTS, files=files))
    (tmp_path / "a").write_bytes(pipe.getvalue())
    assert checked(tmp_path / "a") == 3000


def test_a_broken_backup_goes_on_with_its_whole_tables(tmp_path):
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
        writer.finish(Manifest(**FACTS, files=(tables[0],)))
    assert checked(path) == 3000
    # What the backup does not need is not left in it.
    assert b"erased since" not in path.read_bytes()
    assert b"half" not in path.read_bytes()


def test_no_table_counts_of_which_a_power_cut_left_only_the_ends(tmp_path, monkeypatch):
    """Of what was not synced, a disk may have any part, and zeros in place of the rest."""
    path, synced, whole = tmp_path / "a", [b""], []
    monkeypatch.setattr(backup_file.os, "fsync", lambda _: synced.append(path.read_bytes()))
    with path.open("w+b") as file:
        writer, _ = resume(file)
        for content in (b"rows" * 10_000, b"more" * 10_000):
            tail = content[-backup_file.FINGERPRINTED_BYTES :]
            writer.begin("1.sst", sha256(tail).digest(), len(content))
            writer.write(content)
            file.flush()
            left = bytearray(path.read_bytes())
            lost = slice(len(synced[-1]) + 512, len(left) - len(tail))
            left[lost] = bytes(len(left[lost]))
            (tmp_path / "b").write_bytes(left)
            with (tmp_path / "b").open("r+b") as other:
                assert [table.sha256 for table in resume(other)[1]] == whole
            whole.append(writer.end().sha256)


def test_a_node_that_sends_too_much_is_noticed():
    writer = Writer(io.BytesIO())
    writer.begin("1.sst", bytes(32), 3)
    with pytest.raises(ValueError, match=r"1\.sst has more than 3 bytes"):
        writer.write(b"four")
