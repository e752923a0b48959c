"""The node keeps merging small files, also after an attempt has failed."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from statehouse_server.node import file_merger
from statehouse_server.storage.compaction import NotEnoughSpaceError
from statehouse_server.storage.table_rows import StoreFailedError


def test_lack_of_space_is_retried_and_a_store_failure_is_not(monkeypatch, caplog):
    monkeypatch.setattr(file_merger, "_INTERVAL_S", 0)
    merge = Mock(side_effect=[NotEnoughSpaceError("full"), None, StoreFailedError("broken")])
    store = SimpleNamespace(merge_small_files=merge, has_corrupt_file=False)
    with pytest.raises(StoreFailedError):
        asyncio.run(file_merger.merge_small_files(store))
    assert merge.call_count == 3
    assert caplog.text.count("Small table files cannot be merged yet") == 1


def test_nothing_is_merged_while_a_file_is_corrupt():
    store = SimpleNamespace(merge_small_files=Mock(), has_corrupt_file=True)
    asyncio.run(file_merger.merge_once(store))
    store.merge_small_files.assert_not_called()
