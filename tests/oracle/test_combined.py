"""All features together on a real node, against the oracle; see combined.py."""

import pytest

from statehouse import Statehouse
from tests.helpers.seeds import seeds_of
from tests.oracle import combined

pytestmark = pytest.mark.slow


@pytest.mark.seeded
@pytest.mark.parametrize("seed", seeds_of("test_all_features_together", fresh=3))
def test_all_features_together(seed, tmp_path):
    _, counts = combined.run_seed(seed, tmp_path)
    assert counts["transaction"] >= 20


def test_a_wrong_result_is_reported_with_the_seed_and_the_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(Statehouse, "list_keys", lambda *_, **__: [])
    with pytest.raises(AssertionError, match=r"(?s)transaction .*VIOLATION in seed 7.*last page"):
        combined.run_seed(7, tmp_path)
