"""Fixtures: a store on RocksDB or in memory, and a writer."""

from contextlib import closing

import pytest

from tests.helpers.selection import extended
from tests.oracle.stores import InMemory, OnRocksDB
from tests.oracle.writing import Writer


@pytest.fixture(params=[InMemory, *extended([OnRocksDB])])
def store(request, tmp_path):
    with closing(request.param(tmp_path)) as store:
        yield store


@pytest.fixture
def writer():
    return Writer()
