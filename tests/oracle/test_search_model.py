"""Cached search against an index built from scratch; see search_model.py."""

import pytest

from tests.oracle import search_model


@pytest.mark.essential
def test_cached_search_equals_a_new_index(tmp_path):
    counts = search_model.run(seed=1, steps=120, steps_per_day=80, directory=tmp_path)

    assert counts["with hits"] >= 50
    assert all(counts[name] for name in ("fork", "merge", "erase", "remove", "commits at night"))
