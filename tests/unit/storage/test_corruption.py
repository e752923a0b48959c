"""The record of corruption. tests/unit/node/test_scrubber.py covers how a node uses it."""

import pytest
from statehouse_server.storage.corruption import ANY_FILE, CorruptionRecord, finding_of


def test_record_is_overwritten_in_place_however_much_is_found(tmp_path):
    database, file = tmp_path / "db-1", tmp_path / "corruption"
    record = CorruptionRecord(database)
    created = file.stat()
    for number in range(60):
        record.add(database / f"{number}.sst", "x" * 100)
    assert (file.stat().st_ino, file.stat().st_size) == (created.st_ino, created.st_size)
    assert list(tmp_path.iterdir()) == [file]
    assert len(record.findings) == 60
    assert database / "0.sst" in CorruptionRecord(database).findings


@pytest.mark.parametrize(
    ("error", "name"),
    [
        ("Corruption: block checksum mismatch in /data/db-1/000012.sst offset 0", "000012.sst"),
        ("Corruption: bad entry in block", ANY_FILE),
        ("IO error: While pread offset 0: /data/db-1/000012.sst: Input/output error", "000012.sst"),
        ("IO error: While open a file: /db-1/000012.sst: No such file or directory", "000012.sst"),
        ("IO error: While appending to file: /db-1/000012.sst: No space left on device", None),
    ],
)
def test_errors_that_reveal_corruption(error, name):
    finding = finding_of(error)
    assert (finding and finding[0]) == name
