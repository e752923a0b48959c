"""Who holds what, and an end to it."""

from __future__ import annotations

import json

import pytest
from statehouse.models.leases import LeaseHolder

from tests.unit.cli.fake_history import FIRST_COMMIT_AT


@pytest.fixture(autouse=True)
def _held(fake):
    fake.leases = [
        LeaseHolder("a", "", "worker 1", 10.0, 3, FIRST_COMMIT_AT),
        LeaseHolder("b", "map", "worker 2", 0.5, 4, FIRST_COMMIT_AT),
    ]


def test_the_list_tells_claims_from_leases(ctl):
    claim, lease = ctl("lease", "list").out.splitlines()[1:]
    assert claim.startswith("a      (claim)  worker 1  10 s")
    assert lease.startswith("b      map      worker 2  0.5 s")
    (only,) = json.loads(ctl("lease", "list", "b", "-o", "json").out)
    assert (only["holder"], only["commit_ts"]) == ("worker 2", 4)


def test_an_operator_ends_what_hangs(ctl, fake):
    assert ctl("lease", "end", "b", "map").out == "ended map\n"
    assert ctl("lease", "end", "a").out == "ended the claim\n"
    assert fake.leases == []
    assert ctl("lease", "end", "a").code == 1
    assert ctl("lease", "list").out == "Nobody holds a lease.\n"
