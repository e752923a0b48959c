"""Listing and revoking leases."""

import contextlib
import json

import pytest
from statehouse.errors import StatehouseError


@pytest.fixture(autouse=True)
def _acquire_leases(client, ts):
    claim = client.claim("a", ttl=600, holder="worker 1")
    lease = client.lease("b", "map", ttl=600.5, holder="worker 2")
    # Releasing a lease that the test revoked may raise.
    with contextlib.suppress(StatehouseError), claim, lease:
        yield


def test_list_distinguishes_claims_from_leases(ctl, ts):
    claim, lease = ctl("lease", "list").lines[1:]
    assert claim.startswith("a      (claim)  worker 1  600 s")
    assert lease.startswith("b      map      worker 2  600.5 s")
    (lease_json,) = json.loads(ctl("lease", "list", "b", "-o", "json").out)
    assert (lease_json["holder"], lease_json["commit_ts"]) == ("worker 2", ts(2))


def test_revoke(ctl, client):
    assert ctl("lease", "revoke", "b", "map").out == "revoked map\n"
    assert ctl("lease", "revoke", "a").out == "revoked the claim\n"
    assert client.leases.list() == []
    assert ctl("lease", "revoke", "a").code == 1
    assert ctl("lease", "list").out == "No active leases.\n"
