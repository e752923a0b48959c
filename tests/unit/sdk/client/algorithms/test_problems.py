"""The list of a cluster's problems, and its agreement with the alert rules in deploy/."""

import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from statehouse._client.algorithms import problems as _problems
from statehouse._client.algorithms.problems import find_problems, is_healthy, no_node_responds
from statehouse._client.wire.decode import status_of
from statehouse_proto.v2.cluster_pb2 import ROLE_LEADER, StatusResponse

from tests.helpers.statuses import GIB, MEMBERS, member, node_status, survey

ROOT = Path(__file__).resolve().parents[5]
NOW = datetime(2030, 1, 1, tzinfo=UTC)
RULES = {
    rule.split()[0]: rule
    for rule in (ROOT / "deploy/monitoring/alerts.yml").read_text("utf-8").split("- alert: ")[1:]
}
WITHOUT_N3 = (*MEMBERS[:2], member(3, connected=False))


def problems_of(**overrides):
    return find_problems(survey(**overrides), now_s=NOW.timestamp())


def expiring_in(**duration):
    return {"certificate_expires_at": NOW + timedelta(**duration)}


# For each alert about the nodes' state: a part of its condition, the problems of a state in which
# it fires, and those of the nearest state in which it does not.
SHOWN_BY_STATUS = {
    "StatehouseDown": ("(up) == 0", [no_node_responds("timed out")], problems_of(n3=None)),
    "StatehouseNodeUnresponsive": ("up == 0 and", problems_of(n3=None), problems_of()),
    "StatehouseNoLeader": (
        "(statehouse_has_leader) == 0",
        problems_of(all_nodes={"leader_name": "", "role": "follower"}),
        problems_of(n3=None),
    ),
    "StatehouseQuorumAtRisk": (
        "floor(statehouse_voters / 2)) < 2",
        problems_of(n1={"members": WITHOUT_N3}),
        problems_of(n1={"members": (*WITHOUT_N3, member(4), member(5))}),
    ),
    "StatehouseTwoVoters": (
        "(statehouse_voters) == 2\n",
        problems_of(n1={"members": (*MEMBERS[:2], member(3, voter=False))}),
        problems_of(n1={"members": MEMBERS[:1]}),
    ),
    "StatehouseConnectionLimit": (
        "statehouse_near_connection_limit == 1",
        problems_of(n2={"near_connection_limit": True}),
        problems_of(),
    ),
    "StatehouseCertificateRefused": (
        "statehouse_certificate_refused == 1",
        problems_of(n2={"certificate_fault": "wrong host", "certificate_fault_age_s": 10.0}),
        problems_of(n2={"certificate_fault": "wrong key", "certificate_fault_age_s": 9.0}),
    ),
    "StatehouseMemberDown": (
        "(statehouse_peer_connected) == 0",
        problems_of(all_nodes={"members": WITHOUT_N3}),
        problems_of(n2={"members": WITHOUT_N3}),
    ),
    "StatehouseLinkDown": (
        "statehouse_peer_connected == 0 and on (job, peer) statehouse_peer_connected == 1",
        problems_of(n2={"members": WITHOUT_N3}),
        problems_of(all_nodes={"members": WITHOUT_N3}, n3=None),
    ),
    "StatehouseReplicationLag": (
        "statehouse_peer_lagging == 1",
        problems_of(n1={"members": (*MEMBERS[:2], member(3, lagging=True))}),
        problems_of(n1={"members": (*MEMBERS[:2], member(3, match_index=1))}),
    ),
    "StatehouseNodeStalled": (
        "statehouse_raft_stall_seconds > 0",
        problems_of(n2={"stalled_s": 6.0, "problem": "it is blocked"}),
        problems_of(n2={"problem": "it has not caught up"}),
    ),
    "StatehouseDiskFull": (
        "statehouse_disk_free_bytes < statehouse_disk_reserve_bytes",
        problems_of(n2={"disk_free_bytes": GIB - 1}),
        problems_of(n2={"disk_free_bytes": GIB}),
    ),
    "StatehouseDirectoryUnwritable": (
        "statehouse_directory_unwritable == 1",
        problems_of(n2={"directory_fault": "cannot write to /data"}),
        problems_of(),
    ),
    "StatehouseHistoryNotConfirmed": (
        "statehouse_history_confirmed_age_seconds > 600\n",
        problems_of(n2={"history_confirmed_age_s": 601.0}),
        problems_of(n2={"history_confirmed_age_s": 600.0}),
    ),
    "StatehouseDataCorrupt": (
        "statehouse_corrupt_files[1h]) > 0",
        problems_of(n2={"failed_verification": "its history failed verification"}),
        problems_of(),
    ),
    "StatehouseExpiryStopped": (
        "statehouse_expiry_stopped == 1",
        problems_of(n1={"expiry_fault": "the clock is wrong"}),
        problems_of(),
    ),
    "StatehouseRetentionBehind": (
        "(statehouse_retention_pass_age_seconds) > 2 * 86400\n",
        problems_of(n1={"retention_pass_age_s": 2 * 86400 + 1.0}),
        problems_of(n1={"retention_pass_age_s": 2 * 86400.0}),
    ),
    "StatehouseCursorBlocksRetention": (
        "(statehouse_blocking_cursors) > 0\n",
        problems_of(n1={"blocking_cursors": 1}),
        problems_of(n1={"blocking_cursors": 0}),
    ),
    "StatehousePurgeOverdue": (
        "statehouse_purge_overdue_seconds > 0\n",
        problems_of(n2={"purge_overdue_s": 1.0}),
        problems_of(n2={"purge_overdue_s": 0.0}),
    ),
    "StatehouseCertificateExpiring": (
        "- time() < 14 * 86400\n",
        problems_of(n2=expiring_in(days=14, seconds=-1)),
        problems_of(n2=expiring_in(days=14)),
    ),
}
# These compare samples over time, which one status does not have.
ABOUT_A_TREND = {
    "StatehouseElections",
    "StatehouseDiskFillingUp",
    "StatehouseCommitsSlow",
    "StatehouseSyncSlow",
    "StatehouseCommitsRejected",
    "StatehouseInternalErrors",
    "StatehouseHighErrorRate",
    "StatehouseRestarts",
}
ABOUT_ANOTHER_PROCESS = {
    "StatehouseBackupOverdue",
    "StatehouseErasureLogStale",
    "StatehouseThreadExpiryOverdue",
    "StatehouseHttpDown",
    "StatehouseHttpErrors",
}


def test_every_alert_is_classified():
    """Add a new alert to one of the three. If it is about a node's state, status must show it."""
    assert sorted(RULES) == sorted([*SHOWN_BY_STATUS, *ABOUT_A_TREND, *ABOUT_ANOTHER_PROCESS])
    for name in ABOUT_A_TREND:
        assert re.search(r"\[\d+[mhd]\]", RULES[name]), f"{name} has no range of time"


@pytest.mark.parametrize("alert", SHOWN_BY_STATUS)
def test_status_shows_what_the_alert_does(alert):
    condition, firing, quiet = SHOWN_BY_STATUS[alert]
    rule = RULES[alert]
    assert condition in rule, "the rule has changed: change the status with it"
    (runbook,) = re.findall(r'runbook: "(.*?)"', rule)
    assert runbook in [problem.runbook for problem in firing]
    assert runbook not in [problem.runbook for problem in quiet]
    if "severity: critical" in rule:
        assert not is_healthy(firing)


def test_every_problem_links_to_a_section_of_the_runbook():
    headings = re.findall(r"^## (.*)$", (ROOT / "docs/runbook.md").read_text("utf-8"), re.MULTILINE)
    anchors = {heading.lower().replace('"', "").replace(" ", "-") for heading in headings}
    linked = re.findall(r"docs/runbook.md#([\w-]+)", Path(_problems.__file__).read_text("utf-8"))
    assert set() < set(linked) <= anchors


def test_healthy_cluster_has_no_problems():
    assert problems_of() == []


def test_what_a_node_does_not_report_is_unknown():
    response = StatusResponse(name="n1", role=ROLE_LEADER, lifecycle="serving", leader_name="n1")
    old = status_of(response, "host:1")
    assert (old.disk_free_bytes, old.write_rejection, old.failed_verification) == (None,) * 3
    problems = find_problems(_problems.Survey(old, {"n1": old}, {}), now_s=0)
    assert [(problem.severity, problem.node) for problem in problems] == [("unknown", "n1")]
    assert not is_healthy(problems)


def test_writes_are_unknown_if_the_leader_does_not_respond():
    problems = problems_of(all_nodes={"leader_name": "n2", "role": "follower"}, n2=None)
    assert [problem.severity for problem in problems] == ["error", "unknown"]


def test_expired_certificate_is_an_error():
    assert is_healthy(problems_of(n2=expiring_in(days=1)))
    assert not is_healthy(problems_of(n2=expiring_in(days=-1)))


def test_removed_nodes_lead_to_the_sole_member_and_do_not_make_it_isolated():
    removed = {"lifecycle": "removed", "leader_name": "", "members": (member(1, connected=False),)}
    problems = problems_of(n1={"members": MEMBERS[:1]}, n2=removed, n3=removed)
    assert [problem.message for problem in problems] == [
        f"{name} was removed from its cluster: connect to n1 at host:1 instead"
        for name in ("n2", "n3")
    ]


def test_two_voters_are_only_a_warning():
    (problem,) = problems_of(all_nodes={"members": MEMBERS[:2]})
    assert (problem.severity, "cluster add" in problem.message) == ("warning", True)


@pytest.mark.parametrize(
    ("number", "fields", "expected"),
    [
        (4, {"lifecycle": "joining", "cluster_id": ""}, [("warning", True)]),
        (4, {"lifecycle": "joining"}, [("warning", True)]),
        (4, {"lifecycle": "removed"}, []),
        (4, {"lifecycle": "joining", "cluster_id": "c-2"}, [("error", False)]),
        (4, {"cluster_id": "c-2"}, [("error", False)]),
        (3, {"lifecycle": "joining", "cluster_id": ""}, []),
        (3, {}, []),
    ],
)
def test_only_an_endpoint_that_can_be_added_gets_that_advice(number, fields, expected):
    with_other = replace(survey(), others=[node_status(member(number), **fields)])
    problems = find_problems(with_other, now_s=0)
    assert [(each.severity, "cluster add" in each.message) for each in problems] == expected


def test_a_node_without_a_leader_is_blamed_only_if_others_have_one():
    silent = {"leader_name": "", "problem": "it has not heard from the leader n1 for 9 s"}
    assert [problem.node for problem in problems_of(n1=None, n2=None, n3=silent)] == [
        "n1",
        "n2",
        "",
    ]
    (problem,) = problems_of(n3=silent)
    assert problem.message == f"n3 has no leader: {silent['problem']}"


def test_a_voter_that_only_this_client_cannot_reach_still_counts():
    assert [problem.summary for problem in problems_of(n3=None)] == ["n3 is unreachable"]


def test_differing_settings_are_a_warning_with_each_value():
    usual = {"client_auth": "both", "election_timeout_s": "1.0"}
    odd = usual | {"election_timeout_s": "60.0"}
    (problem,) = problems_of(all_nodes={"shared_settings": usual}, n3={"shared_settings": odd})
    assert problem.severity == "warning"
    assert "election_timeout_s: n1 has '1.0', n2 has '1.0', n3 has '60.0'" in problem.message


@pytest.mark.parametrize("reported", [{}, {"client_auth": "both"}, {"of_a_later_release": "1"}])
def test_a_setting_that_a_member_does_not_report_is_not_compared(reported):
    usual = {"shared_settings": {"client_auth": "both", "election_timeout_s": "1.0"}}
    assert problems_of(all_nodes=usual, n2={"shared_settings": reported}) == []
