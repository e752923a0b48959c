import json

from scripts.meter.__main__ import SAVED, grown


def test_only_a_count_that_has_grown_by_more_than_its_noise_fails():
    saved = json.loads(SAVED.read_text())
    factors = {
        "turn": {"leader": 1.009, "followers": 1.011, "client": 0.5},
        "get": {"leader": 1.029, "client": 1.031},
        "get_among_64": {"followers": 1.2},
    }
    counts = {
        load: {role: round(saved[load][role] * factor) for role, factor in by_role.items()}
        for load, by_role in factors.items()
    }
    assert grown(counts, saved) == ["turn in the followers", "get in the client"]
