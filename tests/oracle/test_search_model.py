"""Cached search against an index built from scratch; see search_model.py."""

import shutil

import pytest

from statehouse import Statehouse
from tests.helpers.shifted_node import ShiftedNode
from tests.oracle import search_model


@pytest.mark.slow
def test_cached_search_equals_a_new_index(tmp_path):
    counts = search_model.run(seed=1, steps=120, steps_per_day=80, directory=tmp_path)

    assert counts["with hits"] >= 50
    assert all(counts[name] for name in ("fork", "merge", "erase", "skipped days")), counts


def test_an_index_is_not_used_after_the_data_is_replaced_by_an_earlier_copy(tmp_path):
    with ShiftedNode(tmp_path) as node, Statehouse(node.url) as client:
        node.start()
        client.put("a", "home", "Lisbon")
        node.kill()
        shutil.copytree(tmp_path / node.data, tmp_path / "copy")
        node.start()
        client.put("a", "pet", "dog")
        assert client.search("a", "dog")

        node.kill()
        node.data = "copy"
        node.start()
        with Statehouse(node.url) as writer:
            writer.put("a", "pet", "cat")

        assert [hit.value for hit in client.search("a", "cat")] == ["cat"]
