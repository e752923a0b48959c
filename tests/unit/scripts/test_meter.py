import json

from scripts.meter.__main__ import SAVED, grown


def test_only_a_count_that_has_grown_by_more_than_one_percent_fails():
    saved = json.loads(SAVED.read_text())
    factors = {"leader": 1.009, "followers": 1.011, "client": 0.5}
    counts = {role: round(saved[role] * factor) for role, factor in factors.items()}
    assert grown(counts, saved) == ["followers"]
