"""The erasure log survives crashes and repeated exports, and rejects what is not a log."""

from datetime import UTC, datetime

import pytest
from obstore.store import MemoryStore
from statehouse._shared import erasure_log
from statehouse._shared.backup_format import BackupError
from statehouse._shared.erasure_export import ErasureExport, ErasureRecord
from statehouse._shared.object_store import ObjectPath

NOW = datetime(2031, 5, 1, tzinfo=UTC)


def export(after, through, *commits, cluster_id="a"):
    erasures = tuple(
        ErasureRecord(ts, NOW, "default", "x\n", "", "", False, "", 0, ts - 1) for ts in commits
    )
    return ErasureExport(cluster_id, "a", 0, after, through, NOW, erasures)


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
    data = erasure_log.encode(export(0, 3, 2)).replace(b'"format":1', b'"format":2').strip() + end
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
    log = ObjectPath("s3://bucket", "prod/erasures", MemoryStore())
    needed = [export(0, 8, 2, 5), export(0, 1, cluster_id="b"), export(6, 9), export(9, 9)]
    for each in (export(0, 3, 2), export(3, 6, 5), *needed):
        erasure_log.append(log, each, pytest.fail)
    assert erasure_log.read(log, pytest.fail) == needed
