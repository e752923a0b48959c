"""The erasure log survives crashes and repeated exports, and rejects what is not a log."""

import errno
import io
import os
import threading
import tracemalloc
from codecs import BOM_UTF8
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import msgspec
import pytest
from obstore.store import MemoryStore
from statehouse._shared.backup import erasure_log
from statehouse._shared.backup.backup_format import BackupError
from statehouse._shared.backup.erasure_export import ErasureExport, ErasureRecord
from statehouse._shared.backup.object_store import Bucket, ObjectPath
from statehouse_platform import IS_POSIX

from tests.helpers.waiting import TIMEOUT_S

NOW = datetime(2031, 5, 1, tzinfo=UTC)


def bucket_of(store):
    return Bucket("s3://bucket", lambda *_: store)


def export(after, through, *commits, cluster_id="a"):
    erasures = tuple(
        ErasureRecord(ts, NOW, "default", "x\n", "", "", False, "", 0, ts - 1) for ts in commits
    )
    return ErasureExport(cluster_id, "a", 0, after, through, NOW, erasures)


def line_of_0_4_0(export):
    return b'{"kind":"statehouse erasures","format":1,' + msgspec.json.encode(export)[1:] + b"\n"


def written(log, *exports):
    for each in exports:
        erasure_log.append(log, each, pytest.fail)
    return log.read_bytes()


def test_a_file_gets_only_what_it_lacks(tmp_path):
    log, restored = tmp_path / "log", export(0, 4, 2, cluster_id="b")
    for each in (export(0, 3, 2), export(5, 6), restored, export(0, 9, 2, 4)):
        erasure_log.append(log, each, pytest.fail)
    expected = [export(0, 3, 2), export(5, 6), restored, export(3, 9, 4)]
    assert erasure_log.read(log, pytest.fail) == expected


@pytest.mark.parametrize("kept_bytes", [5, 100])
def test_interrupted_append_is_reported_and_replaced(tmp_path, kept_bytes):
    log, warnings = tmp_path / "log", []
    first, second = export(0, 3, 2), export(3, 5, 4)
    log.write_bytes(erasure_log.encode(first) + erasure_log.encode(second)[:kept_bytes])
    assert erasure_log.read(log, warnings.append) == [first]
    erasure_log.append(log, second, warnings.append)
    assert len(warnings) == 2
    assert erasure_log.read(log, pytest.fail) == [first, second]


def test_last_line_needs_no_newline(tmp_path):
    log = tmp_path / "log"
    log.write_bytes(erasure_log.encode(export(0, 3, 2)).strip())
    erasure_log.append(log, export(3, 5), pytest.fail)
    assert erasure_log.read(log, pytest.fail) == [export(0, 3, 2), export(3, 5)]


@pytest.mark.parametrize(
    "data",
    [
        b"precious",
        b'{"namespace": "default", "agent": "a", "commit_ts": 1}\n',
        erasure_log.encode(export(0, 3))[:60] + b"\n" + erasure_log.encode(export(3, 4)),
        erasure_log.encode(export(0, 3)).replace(b":3", b':"3"'),
    ],
)
def test_other_files_are_rejected_unchanged(tmp_path, data):
    log = tmp_path / "log"
    log.write_bytes(data)
    with pytest.raises(BackupError, match="not a valid erasure log: line 1"):
        erasure_log.read(log, pytest.fail)
    with pytest.raises(BackupError, match="not a valid erasure log: line 1"):
        erasure_log.append(log, export(0, 3), pytest.fail)
    assert log.read_bytes() == data


@pytest.mark.parametrize("end", [b"\n", b""])
def test_later_format_is_rejected_and_left_unchanged(tmp_path, end):
    log = tmp_path / "log"
    data = line_of_0_4_0(export(0, 3, 2)).replace(b'"format":1', b'"format":2').strip() + end
    log.write_bytes(data)
    with pytest.raises(BackupError, match="has format 2, but this release reads 1"):
        erasure_log.read(log, pytest.fail)
    with pytest.raises(BackupError, match="has format 2, but this release reads 1"):
        erasure_log.append(log, export(0, 3), pytest.fail)
    assert log.read_bytes() == data


def test_empty_file_is_not_taken_for_no_erasures(tmp_path):
    (tmp_path / "log").touch()
    with pytest.raises(BackupError, match="is empty"):
        erasure_log.read(tmp_path / "log", pytest.fail)


def test_objects_that_others_include_are_not_read():
    log = ObjectPath(bucket_of(MemoryStore()), "prod/erasures")
    needed = [export(0, 8, 2, 5), export(0, 1, cluster_id="b"), export(6, 9), export(9, 9)]
    for each in (export(0, 3, 2), export(3, 6, 5), *needed):
        erasure_log.append(log, each, pytest.fail)
    assert erasure_log.read(log, pytest.fail) == needed


def test_a_lost_object_with_the_last_erasures_leaves_a_gap():
    store = MemoryStore()
    log = ObjectPath(bucket_of(store), "erasures")
    for each in (export(0, 3, 2), export(3, 6, 5)):
        erasure_log.append(log, each, pytest.fail)
    store.delete(f"erasures/a-{3:012}-{6:012}.json")
    exports = erasure_log.read(log, pytest.fail)
    assert (erasure_log.covered_through(exports, "a", 0), exports[-1].through) == (3, 6)


def test_no_flipped_bit_changes_what_is_read(tmp_path):
    log, exports = tmp_path / "log", [export(0, 3, 2), export(3, 5, 4)]
    data = written(log, *exports)
    accepted = 0
    for bit in range(8 * len(data)):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        try:
            lines = list(erasure_log._parse(io.BytesIO(damaged), "log", pytest.fail))
        except BackupError:
            continue
        assert [line.export for line in lines] == exports
        accepted += 1
    assert accepted == 1  # The first line's `continued`, which only protects the second.


@pytest.mark.parametrize("missing", range(4))
def test_a_missing_line_is_noticed_even_if_it_leaves_no_gap(tmp_path, missing):
    log = tmp_path / "log"
    exports = export(0, 3, 2), export(3, 5, 4), export(0, 1, cluster_id="b"), export(5, 7, 6)
    lines = written(log, *exports).splitlines(keepends=True)
    del lines[missing]
    log.write_bytes(b"".join(lines))
    with pytest.raises(BackupError, match=r"the line (before|after) it is missing"):
        erasure_log.read(log, pytest.fail)


@pytest.mark.parametrize("after", [0, 5])
def test_a_truncated_file_is_neither_taken_for_a_crash_nor_continued(tmp_path, after):
    log = tmp_path / "log"
    data = written(log, export(0, 3, 2), export(3, 5, 4))
    for length in range(data.index(b"\n"), len(data) - 1):
        log.write_bytes(data[:length])
        with pytest.raises(BackupError, match="line 1: the line after it is missing or cut off"):
            erasure_log.append(log, export(after, 9), pytest.fail)
        assert log.read_bytes() == data[:length]


def test_a_crash_at_any_byte_of_an_append_is_survived(tmp_path, monkeypatch):
    log, first, second = tmp_path / "log", export(0, 3, 2), export(3, 5, 4)
    before = written(log, first)
    with monkeypatch.context() as patch:
        patch.setattr(erasure_log, "sync", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            written(log, second)
    unsynced = log.read_bytes()
    monkeypatch.setattr(erasure_log, "sync", lambda _: None)
    monkeypatch.setattr(erasure_log, "sync_directory", lambda _: None)
    for length in range(len(before), len(unsynced) + 1):
        log.write_bytes(unsynced[:length])
        erasure_log.append(log, second, lambda _: None)
        exports = erasure_log.read(log, pytest.fail)
        assert {erasure.commit_ts for each in exports for erasure in each.erasures} == {2, 4}


def test_writers_can_share_a_file_and_files_can_be_joined(tmp_path):
    def follow(cluster_id):
        for at in range(1, 6):
            many = [at] * 40  # Longer than the first read of the file's end.
            written(tmp_path / "shared", export(at - 1, at, *many, cluster_id=cluster_id))

    with ThreadPoolExecutor() as pool:
        list(pool.map(follow, "abc"))
    joined = tmp_path / "joined"
    other = written(tmp_path / "other", export(0, 1, cluster_id="d"), export(1, 5, cluster_id="d"))
    joined.write_bytes(other + (tmp_path / "shared").read_bytes())
    written(joined, export(0, 5, cluster_id="e"))
    exports = erasure_log.read(joined, pytest.fail)
    assert [erasure_log.covered_through(exports, name, 0) for name in "abcde"] == [5] * 5


def test_a_log_of_0_4_0_is_used_with_a_warning_until_it_is_exported_again(tmp_path):
    log, warnings = tmp_path / "log", []
    log.write_bytes(line_of_0_4_0(export(0, 3, 1)))  # A bit has changed: the erasure was at 2.
    assert erasure_log.read(log, warnings.append) == [export(0, 3, 1)]
    written(log, export(0, 5, 2, 4))
    assert erasure_log.read(log, pytest.fail) == [export(0, 5, 2, 4)]

    # A follower that has not been upgraded yet writes between the others.
    log.write_bytes(log.read_bytes() + line_of_0_4_0(export(5, 7, 6)))
    written(log, export(7, 8))
    assert erasure_log.read(log, warnings.append)[1:] == [export(5, 7, 6), export(7, 8)]
    assert ["1 line(s)" in text and "no checksum" in text for text in warnings] == [True, True]


def test_0_4_0_can_read_a_line():
    line = erasure_log.encode(export(0, 3, 2), previous="0" * 64)
    assert line.startswith(b'{"kind":"statehouse erasures","format":1,')
    assert msgspec.json.decode(line, type=ErasureExport) == export(0, 3, 2)


# -- Compaction

needs_posix = pytest.mark.skipif(not IS_POSIX, reason="Windows cannot replace a locked file")


def minutes(count, *, erased=()):
    """Return what a follower writes if there is one commit a minute."""
    return [export(at - 1, at, *([at] if at in erased else [])) for at in range(1, count + 1)]


def erased_commits(log):
    exports = erasure_log.read(log, lambda _: None)
    return {erasure.commit_ts for each in exports for erasure in each.erasures}


def names(directory):
    return [path.name for path in directory.iterdir()]


@needs_posix
def test_compaction_keeps_erasures_gaps_and_clusters_and_links_its_lines(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure_log, "_SPARE_LINES_MAX", 5)
    monkeypatch.setattr(erasure_log, "_JOINED_ERASURES_MAX", 2)
    log, other = tmp_path / "log", export(0, 4, 3, cluster_id="b")
    first, second, *rest = minutes(9, erased=(2, 4, 6))
    written(log, first, second, other, export(1, 2, 2), *rest, export(11, 12, 12))
    assert erasure_log.check(log, pytest.fail).needs_compaction
    erasure_log.compact(log, pytest.fail)
    expected = [export(0, 4, 2, 4), export(4, 9, 6), export(11, 12, 12), other]
    assert erasure_log.read(log, pytest.fail) == expected
    assert not erasure_log.check(log, pytest.fail).needs_compaction
    assert names(tmp_path) == ["log"]
    lines = log.read_bytes().splitlines(keepends=True)
    for missing in range(len(lines)):
        log.write_bytes(b"".join(lines[:missing] + lines[missing + 1 :]))
        with pytest.raises(BackupError, match="it is missing"):
            erasure_log.check(log, pytest.fail)


@needs_posix
def test_compaction_gives_no_checksum_to_a_line_of_0_4_0(tmp_path):
    log, warnings, other = tmp_path / "log", [], export(0, 2, 1, cluster_id="b")
    log.write_bytes(line_of_0_4_0(other) + line_of_0_4_0(export(0, 3, 1)))
    written(log, *minutes(3, erased=[2]))
    erasure_log.compact(log, pytest.fail)
    assert erasure_log.read(log, warnings.append) == [export(0, 3, 2), other]
    assert "1 line(s)" in warnings[0]


@needs_posix
def test_compaction_keeps_a_symbolic_link_and_the_files_owner_and_mode(tmp_path):
    log, link = tmp_path / "log", tmp_path / "link"
    written(log, *minutes(3))
    link.symlink_to(log)
    log.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(log, 4711, 4712)
    before = log.stat()
    erasure_log.compact(link, pytest.fail)
    after = log.stat()
    assert link.is_symlink()
    assert after.st_ino != before.st_ino
    for name in ("st_mode", "st_uid", "st_gid"):
        assert getattr(after, name) == getattr(before, name)


@needs_posix
def test_a_compaction_that_cannot_write_leaves_the_file(tmp_path, monkeypatch):
    def full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    log, warnings = tmp_path / "log", []
    data = written(log, *minutes(3, erased=[2]))
    monkeypatch.setattr(erasure_log, "sync", full_disk)
    erasure_log.compact(log, warnings.append)
    assert "No space left" in warnings[0]
    assert (names(tmp_path), log.read_bytes()) == (["log"], data)


@needs_posix
@pytest.mark.parametrize("was_renamed", [False, True])
def test_the_old_file_that_a_killed_compaction_of_0_15_0_left_is_read(tmp_path, was_renamed):
    log, replaced = tmp_path / "log", tmp_path / "log.replaced"
    written(log, *minutes(5, erased=[2]))
    if was_renamed:
        replaced.write_bytes(log.read_bytes())
    else:
        os.link(log, replaced)
    written(replaced, export(5, 6, 6))
    written(log, export(6, 8, 8))
    assert erased_commits(log) == {2, 6, 8}

    # The next run needs no cluster to make the file complete by itself.
    assert erasure_log.last_export(log) is None
    ranges, _ = erasure_log.check(log, pytest.fail)
    assert (names(tmp_path), erased_commits(log)) == (["log"], {2, 6, 8})
    assert erasure_log.covered_through(ranges, "a", 0) == 8


@needs_posix
def test_a_writer_that_waited_for_a_compaction_appends_to_the_new_file(tmp_path, monkeypatch):
    log, lock = tmp_path / "log", erasure_log.lock
    written(log, *minutes(3))
    has_opened, is_compacted = threading.Event(), threading.Event()

    def late_lock(descriptor, wait):
        if not has_opened.is_set():
            has_opened.set()
            assert is_compacted.wait(TIMEOUT_S)
        lock(descriptor, wait=wait)

    monkeypatch.setattr(erasure_log, "lock", late_lock)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(written, log, export(3, 5, 5))
        assert has_opened.wait(TIMEOUT_S)
        erasure_log.compact(log, pytest.fail)
        is_compacted.set()
        waiting.result()
    assert erased_commits(log) == {5}


@needs_posix
def test_a_long_file_is_checked_and_compacted_in_little_memory(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure_log, "sync", lambda _: None)
    log = tmp_path / "log"
    with log.open("w+b") as file:
        for each in minutes(1500):
            erasure_log._append(file, each, pytest.fail)
    size_bytes = log.stat().st_size
    tracemalloc.start()
    try:
        assert erasure_log.check(log, pytest.fail).needs_compaction
        erasure_log.compact(log, pytest.fail)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < size_bytes / 4
    assert log.stat().st_size < 1000


@pytest.mark.parametrize("mark", [b"", BOM_UTF8])
@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
@pytest.mark.parametrize("has_final_newline", [True, False])
@pytest.mark.parametrize("line_count", [1, 2])
def test_log_that_an_editor_saved_is_read_and_continued(
    tmp_path, mark, newline, has_final_newline, line_count
):
    log, exports = tmp_path / "log", [export(0, 3, 2), export(3, 5, 4), export(5, 7, 6)]
    saved, added = exports[:line_count], exports[line_count]
    data = mark + written(log, *saved).replace(b"\n", newline)
    log.write_bytes(data if has_final_newline else data.rstrip())
    assert erasure_log.read(log, pytest.fail) == saved
    written(log, added)
    assert erasure_log.read(log, pytest.fail) == [*saved, added]

    log.write_bytes(b"".join(log.read_bytes().splitlines(keepends=True)[:-1]))
    with pytest.raises(BackupError, match="the line after it is missing"):
        erasure_log.read(log, pytest.fail)


def test_log_in_utf16_is_named_and_kept(tmp_path):
    log = tmp_path / "log"
    data = erasure_log.encode(export(0, 3, 2)).decode().encode("utf-16")
    log.write_bytes(data)
    with pytest.raises(BackupError, match="Save it as UTF-8"):
        erasure_log.read(log, pytest.fail)
    with pytest.raises(BackupError, match="Save it as UTF-8"):
        written(log, export(3, 5))
    assert log.read_bytes() == data
