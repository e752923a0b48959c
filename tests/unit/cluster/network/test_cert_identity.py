"""Tests of mapping certificate names to nodes and users, with default and custom patterns."""

import pytest
from statehouse_cluster.network.cert_identity import IdentityPatterns, names_in

DEFAULT_CASES = [
    (["statehouse://node/n1"], "node/n1"),
    (["statehouse://user/ada"], "user/ada"),
    (["statehouse://node/n1", "statehouse://node/n1"], "node/n1"),
    (["statehouse://node/n1", "statehouse://node/n2"], ""),
    (["statehouse://user/node/n1"], ""),
    (["statehouse://user/"], ""),
    (["xstatehouse://user/ada"], ""),
    ([], ""),
]


@pytest.mark.parametrize(("uris", "owner"), DEFAULT_CASES, ids=str)
def test_default_patterns(uris, owner):
    assert IdentityPatterns().owner_of([("URI", uri) for uri in uris]) == owner
    assert IdentityPatterns().owner_of([("DNS", uri) for uri in uris]) == ""


def test_custom_dns_uri_and_common_name_patterns():
    patterns = IdentityPatterns("dns:{node}.db.corp, spiffe://corp/people/{user}, cn:svc-{user}")
    certificate = {
        "subject": ((("countryName", "NO"),), (("commonName", "svc-billing"),)),
        "subjectAltName": (("DNS", "billing.corp"),),
    }
    assert patterns.owner_of(names_in(certificate)) == "user/billing"
    for kind, text, owner in (
        ("DNS", "n1.db.corp", "node/n1"),
        ("DNS", "x.n1.db.corp", ""),
        ("DNS", "*.db.corp", ""),
        ("DNS", "n1xdb.corp", ""),
        ("URI", "spiffe://corp/people/ada", "user/ada"),
        ("URI", "spiffe://corp/people/ada/x", ""),
        ("URI", "spiffe://corp/people/ada\n", ""),
        ("URI", "statehouse://node/n1", ""),
        ("CN", "n1.db.corp", ""),
    ):
        assert patterns.owner_of([(kind, text)]) == owner


@pytest.mark.parametrize(
    ("patterns", "message"),
    [
        ("spiffe://corp/{user}", "no pattern contains {node}"),
        ("{node}", "not a valid pattern"),
        ("dns:db.corp", "not a valid pattern"),
        ("dns:{node}.{user}", "not a valid pattern"),
        ("dns:{node}.db.corp,", "not a valid pattern"),
        ("dns:{node}.corp,dns:{user}.corp", "overlaps"),
        ("cn:{user},cn:node-{node}", "overlaps"),
        ("cn:{node}-db,cn:db-{user}", "overlaps"),
    ],
)
def test_invalid_or_overlapping_patterns_are_rejected(patterns, message):
    with pytest.raises(ValueError, match=message):
        IdentityPatterns(patterns)


def test_non_overlapping_patterns_are_accepted():
    assert IdentityPatterns("spiffe://corp/{user},spiffe://corp/node/{node}")
    assert IdentityPatterns("dns:{node}.db.corp,cn:{user}.db.corp")
