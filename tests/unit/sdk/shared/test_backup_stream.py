"""Reading backups from a pipe: chains, rewritten entries, truncation and corruption."""

import io
from dataclasses import replace
from hashlib import sha256

import pytest
from statehouse._shared.backup.backup_format import BackupError, Manifest, Writer
from statehouse._shared.backup.backup_stream import StreamReader

from tests.unit.sdk.shared.backup_files import MANIFEST_FIELDS, add, arbitrary_content  # noqa: F401

ROWS = b"rows" * 300


class Unseekable(io.BytesIO):
    def seekable(self):
        return False


@pytest.fixture
def chain():
    """An incremental backup, and its base with an abandoned entry and an unlisted one."""
    full, incremental = Unseekable(), Unseekable()
    writer = Writer(full)
    writer.begin("1.sst", sha256(ROWS).digest(), len(ROWS))
    writer.write(b"half")
    writer.abandon()
    add(writer, "2.sst", b"erased since")
    table = add(writer, "1.sst", ROWS)
    writer.finish(Manifest(**MANIFEST_FIELDS, files=(table, add(writer, "CURRENT", b"old"))))
    writer = Writer(incremental)
    files = (replace(table, backup="monday"), add(writer, "CURRENT", b"new"))
    writer.finish(Manifest(**MANIFEST_FIELDS | {"commit_ts": 8}, files=files))
    return incremental.getvalue(), full.getvalue()


def read(data, directory=None):
    reader = StreamReader(io.BytesIO(data), "the pipe", lambda _: None, directory)
    reader.read_bases(reader.read_first())
    return directory and {path.name: path.read_bytes() for path in directory.iterdir()}


def test_only_listed_files_are_extracted(chain, tmp_path):
    assert read(chain[1], tmp_path) == {"1.sst": ROWS, "CURRENT": b"old"}


def test_incremental_backup_is_followed_by_its_base(chain, tmp_path):
    assert read(b"".join(chain), tmp_path) == {"1.sst": ROWS, "CURRENT": b"new"}
    with pytest.raises(BackupError, match="requires monday; pipe the newest backup first"):
        read(chain[0])


def test_oldest_first_is_rejected_instead_of_restoring_the_older_backup(chain):
    incremental, full = chain
    with pytest.raises(BackupError, match="pipe the newest backup first"):
        read(full + incremental)


def test_truncation_is_detected(chain):
    data = b"".join(chain)
    for size in range(0, data.index(ROWS) + len(ROWS), 64):
        with pytest.raises(BackupError):
            read(data[:size])


@pytest.mark.parametrize("content", [b"rows", b"new", b"commit_ts"])
def test_corruption_is_detected(chain, content):
    with pytest.raises(BackupError, match="corrupt"):
        read(b"".join(chain).replace(content, content.upper(), 1))
