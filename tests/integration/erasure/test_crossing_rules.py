"""Only a narrower retention rule may trim what another keeps for ever."""

from unittest.mock import patch

import pytest
from statehouse._client.calls import rule_crossings
from statehouse.cli.main import run
from statehouse.models import RetentionRule

from statehouse import InvalidRequestError, Statehouse
from tests.helpers.blocking_adapter import BlockingAdapter
from tests.helpers.interruptions import before_commit

KEEP = {"keys": "audit/"}
TRIM = {"agents": "support/", "versions": 1}
OVERLAP = {"agents": "support/", "keys": "audit/"}


@pytest.fixture(params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def client(request, cluster, agent_id):
    with request.param(cluster.endpoints, namespace=agent_id) as connection:
        yield connection
    with Statehouse(cluster.endpoints, namespace=agent_id) as cleaner:
        for rule in sorted(cleaner.retention.list(), key=lambda rule: len(rule.keys)):
            with patch.object(rule_crossings, "check_delete"):
                cleaner.retention.delete(agents=rule.agents, keys=rule.keys)


def stored(client):
    return set(client.retention.list())


@pytest.mark.parametrize(("first", "second"), [(KEEP, TRIM), (TRIM, KEEP)])
def test_a_crossing_pair_is_refused_in_either_order(client, first, second):
    client.retention.set(**first)
    with pytest.raises(InvalidRequestError, match=r"set a rule for agents support/\* and keys aud"):
        client.retention.set(**second)
    assert stored(client) == {RetentionRule(**first)}


@pytest.mark.parametrize(
    "rules",
    [
        [{"versions": 1}, KEEP],
        [TRIM, {"agents": "support/legal"}],
        [KEEP, {"keys": "audit/debug", "versions": 1}],
        [KEEP, TRIM | {"keys": "heartbeat"}],
        [{"keys": "heartbeat", "versions": 1}, {"agents": "legal/"}],
        [KEEP, OVERLAP, TRIM],
        [KEEP, OVERLAP | {"versions": 9}, TRIM],
        [KEEP, OVERLAP | {"keys": "a"}, TRIM],
        [KEEP, OVERLAP | {"agents": "s", "versions": 9}, TRIM],
    ],
)
def test_exceptions_and_settled_pairs_are_accepted(client, rules):
    for rule in rules:
        client.retention.set(**rule)
    assert stored(client) == {RetentionRule(**rule) for rule in rules}


@pytest.mark.parametrize("partial", [{"keys": "audit/2030"}, {"agents": "support/eu"}])
def test_a_rule_for_part_of_the_overlap_settles_nothing(client, partial):
    client.retention.set(**KEEP)
    client.retention.set(**OVERLAP | partial)
    with pytest.raises(InvalidRequestError):
        client.retention.set(**TRIM)


def test_the_rule_that_settles_a_pair_goes_last(client):
    for rule in KEEP, OVERLAP, TRIM:
        client.retention.set(**rule)
    with pytest.raises(InvalidRequestError, match="was not deleted"):
        client.retention.delete(**OVERLAP)
    client.retention.delete(agents="support/")
    client.retention.delete(**OVERLAP)
    assert stored(client) == {RetentionRule(**KEEP)}


def test_a_rule_that_is_set_after_the_check_is_noticed(client, cluster):
    async def set_other():
        other.retention.set(**KEEP)

    with (
        Statehouse(cluster.endpoints, namespace=client.namespace) as other,
        before_commit(0, set_other),
        pytest.raises(InvalidRequestError, match="no rule was set"),
    ):
        client.retention.set(**TRIM)
    assert stored(client) == {RetentionRule(**KEEP)}


def test_an_unrelated_rule_that_is_set_meanwhile_fails_nothing(client, cluster):
    async def set_other():
        other.retention.set(agents="legal/")

    with (
        Statehouse(cluster.endpoints, namespace=client.namespace) as other,
        before_commit(0, set_other),
    ):
        client.retention.set(**TRIM)
    assert stored(client) == {RetentionRule("legal/"), RetentionRule(**TRIM)}


def test_a_stored_pair_is_named_and_blocks_no_other_change(client, cluster, capsys):
    def ctl(*arguments):
        code = run(["--url", cluster.endpoints, "--namespace", client.namespace, *arguments])
        return code, capsys.readouterr().err

    with patch.object(rule_crossings, "check_set"):  # As an earlier release did.
        client.retention.set(**KEEP)
        client.retention.set(**TRIM)
    code, warning = ctl("retention", "list")
    assert code == 0
    assert "agents support/* and all keys trims history that the rule for all agents" in warning
    code, refusal = ctl("retention", "set", "--agents=sales/", "--versions=1", "--dry-run")
    assert code != 0
    assert "no rule was set" in refusal

    client.retention.set(agents="legal/")
    client.retention.delete(agents="legal/")
    client.retention.set(**OVERLAP)
    assert ctl("retention", "list") == (0, "")
