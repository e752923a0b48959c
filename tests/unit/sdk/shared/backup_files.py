"""Builds backup files with arbitrary content."""

from hashlib import sha256

import pytest
from statehouse_platform import rocksdb_files

MANIFEST_FIELDS = {
    "taken_at_us": 9,
    "cluster_id": "c",
    "node_name": "n1",
    "node_uuid": "u1",
    "commit_ts": 7,
    "committed_at_us": 1,
    "chain_head": "ab",
    "store_format": 4,
}


@pytest.fixture(autouse=True)
def arbitrary_content(monkeypatch):
    """These tests are about the archive. tests/unit/cli/commands/test_backup.py has real tables."""
    monkeypatch.setattr(rocksdb_files, "check_content", lambda name, file: None)


def add(writer, name, content):
    """Add a file. The fingerprint of a short SST file is the hash of its whole content."""
    is_table = name.endswith(".sst")
    writer.begin(name, sha256(content).digest() if is_table else b"", len(content))
    writer.write(content)
    return writer.end()
