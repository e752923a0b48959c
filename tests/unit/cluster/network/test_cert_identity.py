"""Whose a certificate is, also by names that others have given."""

from __future__ import annotations

import pytest
from statehouse_cluster.network.cert_identity import Names, names_in

OWN = [
    (["statehouse://node/n1"], "node/n1"),
    (["statehouse://user/ada"], "user/ada"),
    (["statehouse://node/n1", "statehouse://node/n1"], "node/n1"),
    (["statehouse://node/n1", "statehouse://node/n2"], ""),
    (["statehouse://user/node/n1"], ""),
    (["statehouse://user/"], ""),
    (["xstatehouse://user/ada"], ""),
    ([], ""),
]


@pytest.mark.parametrize(("uris", "owner"), OWN, ids=str)
def test_without_a_setting_names_are_those_that_secure_gives(uris, owner):
    assert Names().owner_of([("URI", uri) for uri in uris]) == owner
    assert Names().owner_of([("DNS", uri) for uri in uris]) == ""


def test_a_company_names_nodes_by_their_hosts_and_users_as_it_likes():
    names = Names("dns:{node}.db.corp, spiffe://corp/people/{user}, cn:svc-{user}")
    facts = {
        "subject": ((("countryName", "NO"),), (("commonName", "svc-billing"),)),
        "subjectAltName": (("DNS", "billing.corp"),),
    }
    assert names.owner_of(names_in(facts)) == "user/billing"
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
        assert names.owner_of([(kind, text)]) == owner


@pytest.mark.parametrize(
    ("patterns", "fault"),
    [
        ("spiffe://corp/{user}", "no pattern has {node}"),
        ("{node}", "is no pattern"),
        ("dns:db.corp", "is no pattern"),
        ("dns:{node}.{user}", "is no pattern"),
        ("dns:{node}.db.corp,", "is no pattern"),
        ("dns:{node}.corp,dns:{user}.corp", "taken for a node's"),
        ("cn:{user},cn:node-{node}", "taken for a node's"),
        ("cn:{node}-db,cn:db-{user}", "taken for a node's"),
    ],
)
def test_patterns_that_would_let_a_user_be_a_node_are_refused(patterns, fault):
    with pytest.raises(ValueError, match=fault):
        Names(patterns)


def test_patterns_that_no_text_fits_both_may_stand_side_by_side():
    assert Names("spiffe://corp/{user},spiffe://corp/node/{node}")
    assert Names("dns:{node}.db.corp,cn:{user}.db.corp")
