"""Data of release 0.1.0 is rejected untouched, and stays readable once it was converted.

tests/data/level-5/converted.tar.xz is a data directory that 0.1.0 wrote and commit 868b382c then
started on once. Its events still have feature level 1, and its values have no salts.
"""

import json
import tarfile
import zlib

import msgspec
import pytest
from statehouse_cluster.interfaces import Entry, Position
from statehouse_server.core.codec import CodecError
from statehouse_server.storage.files.loader import examine
from statehouse_server.storage.state_store import StateStore
from statehouse_server.storage.table_rows import StoreOpenError

from statehouse import Statehouse
from tests.compat.level_5_data import FIXTURE, expected
from tests.helpers.daemon import DAEMON, running


@pytest.fixture
def data(tmp_path):
    with tarfile.open(FIXTURE / "converted.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    return tmp_path / "data"


def test_converted_data_is_readable_verifiable_and_writable(data, tmp_path):
    original = expected("converted")
    commit_ts, chain_hash = original["head"]
    command = [*DAEMON, "--name", "n1", "--listen", "127.0.0.1:0", "--data", str(data)]
    for start in ("first", "second"):
        with running(command, tmp_path / start) as (_, address), Statehouse(address) as client:
            keys = {agent: client.list_keys(agent) for agent in client.list_agents()}
            assert keys == original["keys"]
            for agent, versions in original["state"].items():
                records = client.snapshot(agent).records
                assert {key: record.version for key, record in records.items()} == versions
            [last] = client.replay(start_ts=commit_ts, end_ts=commit_ts, namespace="other")
            assert last.hash.hex() == chain_hash
            assert list(client.verify(address=address))[-1].ok
            client.put("a", start, start, namespace="new")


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
