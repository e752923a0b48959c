"""An import reads everything that a SQLite file has committed, and changes nothing."""

import os
import shutil
import sqlite3
from contextlib import closing

import pytest
from statehouse.integrations._base.database import open_sqlite


@pytest.mark.parametrize(("suffixes", "rows"), [([""], 1), (["", "-wal"], 2)])
def test_a_copy_in_a_read_only_directory_is_read_with_its_log(
    tmp_path, monkeypatch, suffixes, rows
):
    directory = tmp_path / "copy"
    directory.mkdir()
    with closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as connection:
        connection.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (1);"
            " PRAGMA wal_checkpoint; INSERT INTO t VALUES (2)"
        )
        for suffix in suffixes:
            shutil.copy(tmp_path / f"app.db{suffix}", directory)
    before = {file.name: file.read_bytes() for file in directory.iterdir()}
    # Root ignores permissions, so check that nothing is created instead.
    monkeypatch.setattr(os, "access", lambda *_: False)
    with open_sqlite(directory / "app.db") as database:
        assert database.count("t") == rows
    assert {file.name: file.read_bytes() for file in directory.iterdir()} == before
