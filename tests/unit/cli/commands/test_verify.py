"""Verifying and comparing nodes. Verifying a file is covered by test_history_file.py."""

import json
import sys
from dataclasses import replace

import pytest
from statehouse.cli.commands.verify import NodeResult, check_node, report
from statehouse.cli.common.settings import Settings
from statehouse.errors import UnavailableError
from statehouse.groups import Integrity
from statehouse.models.history import Verification


def passing_result(name, through=20, trimmed=0):
    verification = Verification(name, through, through, b"hash", finished=True, trimmed=trimmed)
    return NodeResult(name, name, verification, "")


def chain_hashes(**diverged_at):
    """Return a `hash_at` in which the named nodes diverge from the others at the given commit."""
    return lambda name, commit_ts: name if commit_ts >= diverged_at.get(name, 99) else "common"


NODES = [passing_result("n1"), passing_result("n2"), passing_result("n3")]


def test_real_node_passes(ctl, ts):
    ctl("put", "a", "k", 1)
    document = json.loads(ctl("verify", "--agent", "a", "-o", "json").out)
    assert (document["ok"], document["compared_at"]) == (True, ts(1))
    assert [node["events"] for node in document["nodes"]] == [1]


def test_progress_advances_while_values_are_scanned(client, monkeypatch, capsys):
    steps = [Verification("n1", 6, 6, b"hash", records=records) for records in (0, 1000, 2000)]
    monkeypatch.setattr(Integrity, "verify", lambda *_, **__: steps)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    check_node(client, "", "n1", client.cluster.status().address)
    assert [line.strip() for line in capsys.readouterr().err.split("\r")[1:]] == [
        "n1: 6 events checked, up to commit 6",
        "n1: 6 events checked; checking values, 1,000 so far",
        "n1: 6 events checked; checking values, 2,000 so far",
    ]


def test_nodes_that_agree_pass(render):
    result = render(report, Settings(), NODES, chain_hashes())
    rows = [line.split() for line in result.lines[1:4]]
    assert [(row[0], row[2], row[3], row[5]) for row in rows] == [
        (node.name, "20", "20", "ok") for node in NODES
    ]
    assert result.lines[-1] == "all 3 nodes hold the same history up to commit 20"
    assert result.err == ""


def test_reports_the_first_corrupt_event_and_its_node(render, client, monkeypatch):
    corrupt = Verification("n2", 6, 6, b"hash", 7, "hash mismatch", finished=True)
    monkeypatch.setattr(Integrity, "verify", lambda *_, **__: [corrupt])
    checked = check_node(client, "", "n2", client.cluster.status().address)
    node_results = [NODES[0], checked._replace(address="host:2"), NODES[2]]
    result = render(report, Settings(), node_results, chain_hashes())
    assert (result.code, result.err) == (1, "n2 at host:2: commit 7: hash mismatch\n")
    document = json.loads(render(report, Settings(output="json"), node_results, chain_hashes()).out)
    assert [node["bad_commit_ts"] for node in document["nodes"]] == [None, 7, None]
    assert document["compared_at"] == 20, "the other nodes are still compared in full"


@pytest.mark.parametrize("first", [1, 2, 13, 20])
def test_finds_the_commit_at_which_a_node_diverged(render, first):
    result = render(report, Settings(), NODES, chain_hashes(n1=first))
    assert result.code == 1
    assert result.err == f"n1 at n1: commit {first} differs from the event on n2\n"


def test_lagging_node_does_not_hide_divergence_of_the_others(render):
    node_results = [passing_result("n1", through=1), *NODES[1:]]
    assert render(report, Settings(), node_results, chain_hashes()).code == 0
    result = render(report, Settings(), node_results, chain_hashes(n3=13))
    assert (result.code, "commit 13 differs from the event on n2" in result.err) == (1, True)


def test_unreachable_node_fails(ctl, fail):
    fail(Integrity, "verify", UnavailableError("timed out"))
    result = ctl("verify")
    assert (result.code, ": not verified: timed out" in result.err) == (1, True)


def test_warns_of_a_node_that_trimmed_more_than_the_others(render):
    """Commits that were removed from one node's files can be disguised as trimmed."""
    node_results = [passing_result(node.name, trimmed=3) for node in NODES]
    assert render(report, Settings(), node_results, chain_hashes()).err == ""
    node_results[1] = passing_result("n2", trimmed=4)
    result = render(report, Settings(), node_results, chain_hashes())
    assert result.code == 0
    assert result.err.startswith("n2 has trimmed more events than other nodes; verify again when")


def test_node_outside_a_cluster_fails(ctl, client, monkeypatch):
    joining = replace(client.cluster.status(), members=())
    monkeypatch.setattr(type(client.cluster), "status", lambda _: joining)
    for output in ("table", "json"):
        result = ctl("verify", "-o", output)
        assert (result.code, result.out) == (1, "")
        assert "has not joined a cluster" in result.err
