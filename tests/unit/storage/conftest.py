"""Fixtures: a store on RocksDB or in memory, and its history."""

from contextlib import closing

import pytest

from tests.fixtures import stores
from tests.helpers.selection import extended
from tests.oracle.stores import InMemory, OnRocksDB
from tests.unit.storage.timed_history import History

writer = stores.writer


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def store(request, tmp_path):
    with closing(request.param(tmp_path)) as store:
        yield store


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def history(request, tmp_path):
    store = request.param(tmp_path)
    yield History(store)
    store.close()
