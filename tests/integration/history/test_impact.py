"""Provenance (`observe` and `link`), and the search for the readers of a version."""

import asyncio
import json
from functools import partial

import pytest
from statehouse.cli.main import run
from statehouse.models import Read

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    NotFoundError,
    check_events,
    conversations,
)
from tests.fixtures import clients, nodes

server = nodes.server
client = clients.of_server_in_new_namespace


def decide(client, agent, record=None, source="policy", **options):
    """Commit a decision that observed the limit."""
    with client.begin_transaction() as tx:
        tx.observe(source, record if record is not None else client.get_state(source, "limit"))
        tx.put(agent, "decision", "yes", **options)
    return tx.commit_ts


def readers(client, version=None, agent="policy"):
    return [
        reader.agent_id for reader in conversations.impact(client, agent, "limit", version).readers
    ]


def test_an_outdated_observation_commits_and_is_explained(client):
    client.put("policy", "limit", 100)
    old = client.get_state("policy", "limit")
    client.put("policy", "limit", 1000)
    decide(client, "clerk", old)
    explanation = client.explain("clerk", "decision")
    expected = Read(client.namespace, "policy", "limit", 1, old.commit_ts, observed=True)
    assert explanation.root.reads == (expected,)
    assert explanation.commits[old.commit_ts].operations[0].value == 100
    assert (readers(client, 1), readers(client, 2)) == (["clerk"], [])
    assert check_events(client.replay("clerk", with_proof=True)).ok
    *_, report = client.integrity.verify("clerk")
    assert (report.finished, report.bad_commit_ts) == (True, None)


def test_an_invalid_observation_links_to_no_commit(client):
    client.put("policy", "limit", 100)
    record = client.get_state("policy", "limit")
    client.put("policy", "limit", 1000)
    record.version = 2
    decide(client, "wrong-version", record)
    record.served_at = 2**62
    decide(client, "future", record)
    for agent in ("wrong-version", "future"):
        assert len(client.explain(agent, "decision").commits) == 1
    assert readers(client, 1) == readers(client, 2) == []


def test_observations_beyond_the_limit_are_marked_as_omitted(client):
    client.put("policy", "limit", 100)
    record = client.get_state("policy", "limit")
    for width, expected in ((5, range(1024, 1025)), (1000, range(200, 263))):
        with client.begin_transaction(reason="many", extra={"a": "b"}) as tx:
            for number in range(1100):
                record.key = str(number).zfill(width)
                tx.observe("policy", record)
                tx.observe("policy", record)
            tx.put("clerk", "decision", "yes")
        root = client.explain("clerk", "decision").root
        assert len(root.reads) in expected
        assert root.metadata.extra == {
            "a": "b",
            "provenance.truncated": "true",
            "statehouse.keep": "provenance.truncated",
        }
        assert root.metadata.reason == "many"


def test_a_link_resolves_to_later_commits_of_the_same_generation(client):
    """It ignores the commits of an earlier or later agent with the same name."""
    client.put("thread", "step/1/a", "earlier generation")
    client.remove_agent("thread")
    with client.begin_transaction() as tx:
        tx.link("thread", "step/1/")
        tx.put("policy", "limit", 1000)
    assert client.explain("policy", "limit").root.linked == ()
    client.put("thread", "step/1/a", "cause")
    cause = client.get_state("thread", "step/1/a").commit_ts
    client.put("thread", "step/2/a", "unrelated")
    client.delete("thread", "step/1/a")
    client.remove_agent("thread")
    client.put("thread", "step/1/a", "later generation")
    explanation = client.explain("policy", "limit")
    assert [commit.commit_ts for commit in explanation.causes_of(explanation.root)] == [cause]
    assert '"cause"' in explanation.tree()[3]


def test_impact_finds_every_kind_of_read(client):
    client.put("policy", "limit", 100)
    client.fork("policy", "branch")
    client.put("branch", "limit", 1000)
    decide(client, "observer", source="branch")
    reads = {
        "get": lambda tx: tx.get("branch", "limit"),
        "scan": lambda tx: tx.scan_prefix("branch", "li"),
        "other-prefix": lambda tx: tx.scan_prefix("branch", "x"),
        "other-agent": lambda tx: tx.get("policy", "limit"),
    }
    for agent, read in reads.items():
        with client.begin_transaction() as tx:
            read(tx)
            tx.put(agent, "decision", "yes")
    decide(client, "elsewhere", source="branch", namespace=f"{client.namespace}-2")
    client.merge("branch", "policy")
    assert readers(client, agent="branch") == ["observer", "get", "scan", "elsewhere", "policy"]


def test_impact_follows_forks_but_not_reused_names(client):
    client.put("policy", "limit", 100)
    client.put("twin", "limit", 100)
    decide(client, "of-the-twin", source="twin")
    client.remove_agent("twin")
    client.fork("policy", "twin")
    decide(client, "of-the-fork", source="twin")
    client.put("twin", "limit", 5)
    client.put("policy", "limit", 6)
    decide(client, "of-the-forks-own", source="twin")
    assert readers(client, 1) == readers(client, 1, "twin") == ["of-the-fork"]
    assert readers(client, 2) == []


def test_impact_survives_erasure(client):
    client.put("policy", "limit", 100)
    decide(client, "observer")
    with client.begin_transaction() as tx:
        tx.put("scanner", "count", len(tx.scan_prefix("policy", "")))
    client.erase("policy", key="limit")
    assert readers(client, 1) == ["observer", "scanner"]
    assert "erased" in client.explain("observer", "decision").tree()[2]


def test_impact_is_paginated(client):
    client.put("policy", "limit", 100)
    commits = [decide(client, f"clerk-{number}") for number in range(7)]
    page = conversations.impact(client, "policy", "limit", limit=5)
    assert [reader.commit_ts for reader in page.readers] == commits[:5]
    page = conversations.impact(client, "policy", "limit", page.version, after=page.next)
    assert ([reader.commit_ts for reader in page.readers], page.next) == (commits[5:], None)


def test_versions_made_by_attach_are_the_same_value(client):
    client.put("policy", "limit", 1000, reason="mistake")
    decide(client, "first")
    for note in (b"a", b"b", b"c"):
        client.tooling.attach("policy", [(client.get_state("policy", "limit"), note)])
    assert client.blame("policy")[0].last.metadata.reason == "mistake"
    decide(client, "second")
    client.put("policy", "limit", 100)
    decide(client, "third")
    for version in (1, 2, 4):
        assert readers(client, version) == ["first", "second"]
        assert (
            conversations.written_by(client, "policy", "limit", version).metadata.reason
            == "mistake"
        )
    assert readers(client) == ["third"]


def test_the_plain_calls_follow_a_value_through_attaches_and_forks(client):
    written_at = client.put("policy", "limit", 1000)
    decisions = [decide(client, "first")]
    client.tooling.attach("policy", [(client.get_state("policy", "limit"), b"a")])
    decisions.append(decide(client, "second"))
    client.fork("policy", "copy")
    client.tooling.attach("copy", [(client.get_state("copy", "limit"), b"b")])
    decisions.append(decide(client, "third", source="copy"))
    assert client.explain("copy", "limit").root.commit_ts == written_at
    assert written_at in client.explain("third", "decision").commits

    client.put("copy", "limit", 100)
    client.tooling.attach("copy", [(client.get_state("copy", "limit"), b"c")])
    decide(client, "fourth", source="copy")
    for version in (1, None):
        impact = client.impact("policy", "limit", version)
        assert [reader.commit_ts for reader in impact.readers] == decisions


def test_no_actor_or_reason_hides_a_writer_or_a_reader(client):
    client.put("policy", "limit", 100, reason="review")
    with client.begin_transaction(actor="langgraph", reason="read") as tx:
        tx.put("policy", "limit", tx.get("policy", "limit") * 10)

    assert conversations.written_by(client, "policy", "limit").commit_ts == tx.commit_ts
    (reader,) = conversations.impact(client, "policy", "limit", 1).readers
    assert reader.commit_ts == tx.commit_ts


def test_a_declared_correction_is_set_apart_if_it_only_replaces_the_version(client):
    client.put("policy", "limit", 1000)
    for agent in ("bob", "ann", "policy"):
        with client.begin_transaction(extra={"provenance.correction": "true"}) as tx:
            tx.put(agent, "limit", tx.get("policy", "limit") // 10)

    impact = conversations.impact(client, "policy", "limit", 1)
    assert [reader.agent_id for reader in impact.readers] == ["bob", "ann"]
    assert [commit.commit_ts for commit in impact.corrections] == [tx.commit_ts]


@pytest.mark.parametrize(("before", "added"), [(100, 1), (100, 0), (1000, 0)])
def test_a_write_that_carries_the_value_on_is_a_reader(client, before, added):
    client.put("policy", "limit", before)
    client.put("policy", "limit", 1000)
    with client.begin_transaction() as tx:
        tx.put("policy", "limit", tx.get("policy", "limit") + added)
    client.transact(lambda deletion: deletion.delete("policy", "limit", if_version=3))

    impact = conversations.impact(client, "policy", "limit", 2)
    assert [reader.commit_ts for reader in impact.readers] == [tx.commit_ts]
    assert conversations.impact(client, "policy", "limit", 3).readers == ()


def test_repeats_of_a_value_can_be_included(client):
    for version, value in enumerate([1000, 100, 1000, 1000, 1000, 100, 1000], 1):
        client.put("policy", "limit", value)
        with client.begin_transaction() as tx:
            tx.put(f"reader-{version}", "limit", tx.get("policy", "limit"))

    for version, expected in {1: [1], 3: [3, 4, 5], 4: [3, 4, 5], 5: [3, 4, 5], 7: [7]}.items():
        impact = conversations.impact(client, "policy", "limit", version, with_repeats=True)
        assert [reader.read.version for reader in impact.readers] == expected
    assert len(conversations.impact(client, "policy", "limit", 4).readers) == 1


@pytest.mark.parametrize("undo", ["revert", "rollback"])
def test_undoing_several_keys_is_not_a_read(client, undo):
    commits = []
    for value in (100, 1000):
        with client.begin_transaction() as tx:
            tx.put("policy", "limit", value)
            tx.put("policy", "other", value)
        commits.append(tx.commit_ts)
    getattr(client, undo)("policy", commits[undo == "revert"])

    assert client.get_state("policy", "limit").value == 100
    assert conversations.impact(client, "policy", "limit", 2).readers == ()


def test_a_search_records_the_rank_of_each_hit(client):
    client.put("notes", "a", "pear")
    client.put("notes", "b", "pear and plum")
    with client.begin_transaction() as tx:
        tx.search("notes", "pear plum")
        with pytest.raises(InvalidRequestError, match="rank"):
            tx.observe("notes", client.get_state("notes", "a"), rank=-1)
        tx.put("bob", "answer", 1)

    assert {read.key: read.rank for read in client.explain("bob", "answer").root.reads} == {
        "b": 1,
        "a": 2,
    }
    assert conversations.impact(client, "notes", "a").readers[0].read.rank == 2


def test_missing_versions(client):
    assert conversations.written_by(client, "policy", "limit") is None
    with pytest.raises(NotFoundError, match="never written"):
        conversations.impact(client, "policy", "limit")
    client.put("policy", "limit", 100)
    with pytest.raises(NotFoundError, match="no version 2"):
        conversations.impact(client, "policy", "limit", 2)
    with pytest.raises(InvalidRequestError, match="limit"):
        conversations.impact(client, "policy", "limit", limit=0)


def test_the_async_client_and_the_cli(server, client, capsys):
    client.put("policy", "limit", 100)
    commits = [decide(client, "clerk"), decide(client, "clerk")]

    async def find():
        async with AsyncStatehouse(server.url, namespace=client.namespace) as aio:
            return await conversations.impact(aio, "policy", "limit")

    assert [reader.commit_ts for reader in asyncio.run(find()).readers] == commits
    options = ["--address", server.url, "--namespace", client.namespace]
    assert run([*options, "impact", "policy", "limit", "--limit", "1"]) == 0
    printed = capsys.readouterr()
    assert printed.out.startswith("policy/limit v1 was read by 1 commit in 1 agent\n")
    assert f"commit={commits[0]}  agent=clerk  wrote decision" in printed.out
    assert f"--version 1 --after {commits[0]}" in printed.err
    assert run([*options, "-o", "json", "impact", "policy", "limit"]) == 0
    assert [row["commit_ts"] for row in json.loads(capsys.readouterr().out)["readers"]] == commits


def test_the_client_returns_plain_commits_for_a_range_of_versions(client):
    commits = []
    for limit in (1, 2, 3):
        client.put("policy", "limit", limit)
        with client.begin_transaction() as tx:
            tx.put("clerk", "refund", tx.get("policy", "limit"))
        commits.append(tx.commit_ts)
    assert [event.commit_ts for event in client.impact("policy", "limit").readers] == commits[2:]
    readers = client.impact("policy", "limit", 1, last_version=2).readers
    assert [event.commit_ts for event in readers] == commits[:2]
    assert [[read.version for read in event.reads] for event in readers] == [[1], [2]]
    with pytest.raises(NotFoundError, match="has no version 4"):
        client.impact("policy", "limit", 4)


def test_one_scan_finds_the_readers_of_several_keys(client):
    for agent in ("old", "policy", "other"):
        client.put(agent, "limit", 1)
        decide(client, f"reader-of-{agent}", source=agent)
    with client.begin_transaction() as tx:
        tx.put("both", "sum", tx.get("old", "limit") + tx.get("policy", "limit"))
    page = client.impact("policy", "limit", also=[("old", "limit", 1), ("old", "limit", 7)])
    assert [sorted(read.agent_id for read in event.reads) for event in page.readers] == [
        ["old"],
        ["policy"],
        ["old", "policy"],
    ]
    for also in ([("old", "limit", 0)], ["old"], [("old", "limit", 1)] * 1025):
        with pytest.raises(InvalidRequestError):
            client.impact("policy", "limit", also=also)


def test_the_cli_names_the_writes_to_every_agent_and_marks_cuts(server, client, capsys):
    client.put("board", "finding/17", 9000)
    with client.begin_transaction() as tx:
        tx.put("board", "finding/83", tx.get("board", "finding/17"))
        for number in range(6):
            tx.put("team", f"task/{number}", "done")
        tx.put("archive", "copy", 9000, namespace=f"{client.namespace}-2")
    with client.begin_transaction() as tx:
        for number in range(12):
            tx.put(f"worker-{number}", "note", tx.get("board", "finding/17"))
    options = ["--address", server.url, "--namespace", client.namespace]
    assert run([*options, "impact", "board", "finding/17"]) == 0
    printed = capsys.readouterr().out
    assert "read by 2 commits in 15 agents" in printed
    assert "agent=board  wrote finding/83" in printed
    assert "agent=team  wrote task/0, task/1, task/2, task/3 and 2 more" in printed
    assert f"agent=archive  namespace={client.namespace}-2  wrote copy" in printed
    assert printed.count("wrote note") == 10
    assert "and to 2 more agents" in printed


def test_a_refusal_that_wrote_nothing_is_a_reader(client):
    client.put("policy", "limit", 1)
    with client.begin_transaction(reason="refund 7") as refusal:
        refusal.get("policy", "limit")

    (reader,) = client.impact("policy", "limit").readers
    assert (reader.commit_ts, reader.operations) == (refusal.commit_ts, [])
    page = conversations.impact(client, "policy", "limit")
    assert [each.metadata.reason for each in page.readers] == ["refund 7"]
    assert not page.corrections


def test_version_zero_finds_those_who_read_that_a_key_had_no_value(client):
    def read(how):
        with client.begin_transaction() as tx:
            how(tx)
            tx.put("clerk", "decision", "no")
        return tx.commit_ts

    def each_way():
        return [
            read(lambda tx: tx.get("policy", "limit")),
            read(lambda tx: tx.scan_prefix("policy", "li")),
            read(lambda tx: tx.observe("policy", client.get_state("policy", "limit"))),
        ]

    start = client.head().commit_ts
    before = each_way()
    read(lambda tx: tx.get("other", "limit"))
    client.put("policy", "limit", 100)
    each_way()
    client.delete("policy", "limit")
    after = each_way()

    for impact in (client.impact, partial(conversations.impact, client)):
        page = impact("policy", "limit", 0, after=start)
        assert [reader.commit_ts for reader in page.readers] == before + after
        assert (page.version, page.commit_ts, page.trimmed) == (0, 0, False)


def test_a_read_names_the_point_that_it_read(client):
    snapshot = client.put("memory", "old", "hail")
    with client.begin_transaction() as tx:
        tx.search("memory", "hail")
        tx.get("policy", "limit")
        last = client.put("memory", "new", "hail")
        tx.put("clerk", "decision", "yes")

    (event,) = client.replay("clerk", with_reads=True)
    for reads in (event.reads, client.explain("clerk", "decision").root.reads):
        assert {read.key: read.read_at for read in reads} == {"old": snapshot, "limit": last}
