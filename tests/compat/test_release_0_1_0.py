"""Data of release 0.1.0 is rejected untouched."""

import json
import zlib

import msgspec
import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.codec import CodecError
from statehouse_server.storage.files.loader import examine
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError


@pytest.fixture
def data(tmp_path):
    StateStore(tmp_path / "data" / "state", now_us=lambda: 0).close()
    return tmp_path / "data"


def test_unconverted_store_is_rejected_untouched(data, tmp_path):
    def contents():
        return {path: path.read_bytes() for path in data.rglob("*") if path.is_file()}

    fields = {"format": 1, "generation": 1, "ready": True, "durable_index": 0}
    checksum = zlib.crc32(msgspec.json.encode(list(fields.values())))
    (data / "state" / "current.json").write_text(json.dumps({**fields, "checksum": checksum}))
    before = contents()
    with pytest.raises(StoreOpenError, match="run commit 868b382c"):
        StateStore(data / "state", now_us=lambda: 0)
    with pytest.raises(StoreOpenError, match="run commit 868b382c"):
        examine(data / "state", tmp_path)
    assert contents() == before


def test_level_1_log_entry_is_rejected_instead_of_applied(tmp_path):
    store = StateStore(tmp_path, now_us=lambda: 0)
    entry = Entry(1, 1, b"\x01" + msgspec.msgpack.encode([5, []]))
    try:
        with pytest.raises(CodecError, match="run commit 868b382c"):
            store.apply([entry], Position(1, 1), None)
        assert store.position() == Position(0, 0)
    finally:
        store.close()
