"""Backups in object stores take few requests, and an upload is confirmed by reading it back."""

import os

import pytest
from obstore.store import MemoryStore
from statehouse._shared.backup.backup_format import Manifest, Reader, Writer
from statehouse._shared.backup.object_store import Bucket, ObjectPath, ObjectStoreError

from tests.unit.sdk.shared.backup_files import MANIFEST_FIELDS, arbitrary_content  # noqa: F401

SST_COUNT = 50
SST_BYTES = 5000


def backup_in(store):
    return ObjectPath(Bucket("s3://bucket", lambda *_: store), "backup")


@pytest.fixture
def ranges(monkeypatch):
    """The ranges that have been requested."""
    requested, get_range = [], MemoryStore.get_range

    def record(store, key, **bounds):
        requested.append(bounds)
        return get_range(store, key, **bounds)

    monkeypatch.setattr(MemoryStore, "get_range", record)
    return requested


def upload(path):
    with path.upload() as file:
        writer, tables = Writer(file), []
        for number in range(SST_COUNT):
            writer.begin(f"{number}.sst", os.urandom(32), SST_BYTES)
            writer.write(os.urandom(SST_BYTES))
            tables.append(writer.end())
        writer.finish(Manifest(**MANIFEST_FIELDS, files=tuple(tables)))


def test_upload_is_confirmed_with_one_read(ranges):
    upload(backup_in(MemoryStore()))
    assert len(ranges) == 1


def test_opening_takes_one_request_per_table(ranges):
    path = backup_in(MemoryStore())
    upload(path)
    with Reader(path) as reader:
        assert len(ranges) < SST_COUNT + 10
        assert sum(reader.check()) == SST_COUNT * SST_BYTES


def test_upload_that_is_replaced_by_one_of_the_same_size_fails(monkeypatch):
    store, other_store = MemoryStore(), MemoryStore()
    upload(backup_in(other_store))
    open_object = ObjectPath.open

    def replace_and_open(path):
        store.put("backup", other_store.get("backup").bytes())
        return open_object(path)

    monkeypatch.setattr(ObjectPath, "open", replace_and_open)
    with pytest.raises(ObjectStoreError, match="another process has replaced"):
        upload(backup_in(store))


def test_error_explains_a_trailing_slash():
    with pytest.raises(ObjectStoreError, match="trailing slash"):
        ObjectPath.from_url("s3://backups/prod/erasures/")
