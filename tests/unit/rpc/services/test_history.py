import asyncio
import time

import grpc
import pytest
from statehouse_proto.services import HISTORY_SERVICE, methods
from statehouse_server.core import limits
from statehouse_server.core.feature_levels import WHOLE_NAMES_LEVEL
from statehouse_server.rpc.backpressure import streaming
from statehouse_server.storage.mvcc import retention

from statehouse import AsyncStatehouse
from tests.helpers.fake_consensus import OTHER_ADDRESS
from tests.helpers.served_node import CallError, cursor, fork, label, rule, run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
AGENT = {"namespace": "ns", "agent_id": "a"}
Code = grpc.StatusCode

CALLS = {
    "Resolve": {},
    "Versions": KEY,
    "Blame": AGENT,
    "Explain": KEY,
    "Impact": {**KEY, "version": 1},
    "Diff": AGENT,
    "ListLabels": AGENT,
    "ListOwnerships": AGENT,
    "Lineage": AGENT,
    "GetCursor": {"namespace": "ns", "name": "mine"},
    "ListCursors": {"namespace": "ns"},
    "Activity": {**AGENT, "columns": 1},
    "RecentAgents": {"namespace": "ns"},
    "IdleAgents": {"namespace": "ns"},
    "RecentRuns": {"namespace": "ns"},
    "ListRules": {"namespace": "ns"},
    "PreviewRule": {"namespace": "ns", "rule": {"versions": 1}},
    "PreviewErasure": AGENT,
    "ListErasures": {},
    "Verify": {},
}
"""A request for every method that is valid on any history."""


async def query(node, name, /, **fields):
    """The response of a unary call, or the only message of a streaming call."""
    response = await node.call("history", name, **fields)
    if isinstance(response, list):
        (response,) = response
    return response


def version_pairs(versions):
    return [(version.record.version, version.record.commit_ts) for version in versions]


def test_every_method_works_on_an_empty_store_and_reports_served_at(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            assert set(CALLS) == set(methods(HISTORY_SERVICE))
            for name, fields in CALLS.items():
                response = await query(node, name, **fields)
                assert name == "Verify" or response.served_at == 0

    run(scenario)


def test_resolve_returns_the_commit_and_its_chain_hash(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            first = await node.commit(("a", "k", "1"))
            await asyncio.sleep(0.002)
            second = await node.commit(label("a", "x", 1))
            (page,) = await node.call("state", "Replay")
            hashes = [event.hash for event in page.events]
            latest = await query(node, "Resolve")
            assert (latest.commit_ts, latest.chain_hash, latest.served_at) == (2, hashes[1], 2)
            assert latest.committed_at_us == second.committed_at_us
            for at in (
                {"commit_ts": 1},
                {"time_us": first.committed_at_us},
                {"label": "x"},
            ):
                earlier = await query(node, "Resolve", **AGENT, at=at)
                assert (earlier.commit_ts, earlier.chain_hash) == (1, hashes[0])
                assert earlier.committed_at_us == first.committed_at_us
                assert earlier.served_at == 2
            start = await query(node, "Resolve", at={"commit_ts": 0})
            assert (start.commit_ts, start.chain_hash) == (0, bytes(32))
            assert start.committed_at_us == 0

    run(scenario)


def test_versions_include_their_metadata(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"), metadata={"actor": "me"}, txn_id="first")
            await node.commit(("a", "other", "1"))
            await node.commit(("a", "k", None))
            await node.commit(("a", "k", b"raw"), metadata={"run_id": "r"})
            versions = (await query(node, "Versions", **KEY)).versions
            assert version_pairs(versions) == [(1, 1), (2, 3), (3, 4)]
            assert [version.record.exists for version in versions] == [True, False, True]
            assert (versions[0].txn_id, versions[0].metadata.actor) == ("first", "me")
            assert (versions[2].record.value.raw, versions[2].metadata.run_id) == (b"raw", "r")
            assert {version.agent_id for version in versions} == {"a"}
            for expected, fields in (
                ([3, 2, 1], {"newest_first": True}),
                ([3], {"newest_first": True, "limit": 1}),
                ([1, 2], {"limit": 2}),
                ([2], {"start": {"commit_ts": 2}, "end": {"commit_ts": 3}}),
                ([2, 3], {"start": {"commit_ts": 2}, "end": {"commit_ts": 99}}),
                ([], {"start": {"commit_ts": 99}}),
            ):
                versions = (await query(node, "Versions", **KEY, **fields)).versions
                assert [version.record.version for version in versions] == expected

    run(scenario)


def test_a_page_of_versions_begins_in_the_middle_of_a_commit(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(("a", "k", "2"), ("a", "k", "3"), ("a", "k", "4"))
            await node.commit(("a", "k", "5"))
            for newest_first, expected in ((False, [1, 2, 3, 4, 5]), (True, [5, 4, 3, 2, 1])):
                for position, after_version in enumerate(expected, 1):
                    fields = {**KEY, "after_version": after_version, "newest_first": newest_first}
                    rest = (await query(node, "Versions", **fields)).versions
                    assert [row.record.version for row in rest] == expected[position:]
                    first = (await query(node, "Versions", **fields, limit=1)).versions
                    assert [row.record.version for row in first] == expected[
                        position : position + 1
                    ]
            past_end = await query(node, "Versions", **KEY, after_version=9)
            assert not past_end.versions

    run(scenario)


def test_version_pages_stay_in_one_generation(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            for agent in "aapp":
                await node.commit((agent, "k", f'"{agent}"'))
            await node.commit(
                {"namespace": "ns", "agent_id": "a", "system_change": {"removal": {}}}
            )
            await node.commit(fork("a", "p", 4))
            for end, commits in ({}, [4, 3]), ({"end": {"commit_ts": 2}}, [2, 1]):
                commit_timestamps, after_version = [], 0
                while page := (
                    await query(
                        node,
                        "Versions",
                        **KEY,
                        **end,
                        newest_first=True,
                        limit=1,
                        after_version=after_version,
                    )
                ).versions:
                    commit_timestamps.append(page[0].record.commit_ts)
                    after_version = page[0].record.version
                assert commit_timestamps == commits

    run(scenario)


def test_long_histories_come_in_bounded_messages(tmp_path, monkeypatch):
    monkeypatch.setattr(streaming.limits, "CHUNK_ROWS_MAX", 16)

    async def scenario():
        async with serving(tmp_path) as node:
            for number in range(50):
                await node.commit(("a", "k", str(number)), ("a", f"k{number:02}", "1"))
                await node.commit(label("a", f"l{number:02}", 1), cursor(f"c{number:02}", 1))
            for name, fields, field in (
                ("Versions", KEY, "versions"),
                ("Blame", {**AGENT, "prefix": "k"}, "keys"),
                ("Diff", {**AGENT, "a": {"commit_ts": 0}}, "keys"),
                ("ListLabels", AGENT, "labels"),
                ("ListCursors", {"namespace": "ns"}, "cursors"),
            ):
                pages = await node.call("history", name, **fields)
                rows = [len(getattr(page, field)) for page in pages]
                assert sum(rows) >= 50, name
                assert max(rows) == 16, name
                assert {page.served_at for page in pages} == {100}, name

    run(scenario)


def test_blame_names_the_commit_of_each_key_and_of_each_field(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", '{"x": 1, "y": 1}'), metadata={"actor": "one"})
            await node.commit(("a", "k", '{"x": 1, "y": 2}'), metadata={"actor": "two"})
            await node.commit(("a", "j", "[1]"))
            await node.commit(("a", "gone", "1"))
            await node.commit(("a", "gone", None))
            keys = (await query(node, "Blame", **AGENT, fields=True)).keys
            assert [(key.last.record.key, key.last.record.commit_ts) for key in keys] == [
                ("j", 3),
                ("k", 2),
            ]
            assert not keys[0].fields
            assert [
                (field.field, field.commit_ts, field.metadata.actor) for field in keys[1].fields
            ] == [("x", 1, "one"), ("y", 2, "two")]
            without_fields = (await query(node, "Blame", **AGENT, prefix="k")).keys
            assert [(key.last.record.key, len(key.fields)) for key in without_fields] == [("k", 0)]
            earlier = await query(node, "Blame", **AGENT, at={"commit_ts": 1})
            assert [key.last.record.version for key in earlier.keys] == [1]
            assert earlier.served_at == 1

    run(scenario)


async def write_causal_history(node):
    """Commits 1 to 4: 3 read 1's write and was caused by 2, and 4 read 3's write."""
    await node.commit(("a", "source", '"fact"'), ("a", "beside", "0"))
    await node.commit(("b", "request", '"do it"'))
    await node.commit(
        ("a", "plan", "1"),
        preconditions=[
            {**AGENT, "key": "source", "version": 1},
            {**AGENT, "key": "nothing", "version": 0},
        ],
        metadata={"caused_by": [2], "reason": "because"},
    )
    await node.commit(
        ("a", "k", "1"),
        ("a", "unasked", "2"),
        preconditions=[{**AGENT, "key": "plan", "version": 1}],
    )


def test_an_explanation_leads_from_a_value_back_to_its_roots(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_causal_history(node)
            response = await query(node, "Explain", **KEY)
            assert not response.truncated
            causes = [(commit.event.commit_ts, commit.distance) for commit in response.commits]
            assert causes == [(4, 0), (3, 1), (2, 2), (1, 2)]
            reads = [
                (read.agent_id, read.key, read.version, read.commit_ts)
                for read in response.commits[1].reads
            ]
            assert reads == [("a", "source", 1, 1), ("a", "nothing", 0, 0)]
            assert response.commits[1].event.metadata.reason == "because"
            values = {
                operation.key: operation.value.json
                for operation in response.commits[0].event.operations
            }
            assert values == {"k": b"1", "unasked": b""}

    run(scenario)


def test_an_explanation_does_not_send_omitted_bytes_as_empty_bytes(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", b""), ("a", "photo", b"x" * 2000))
            (commit,) = (await query(node, "Explain", **KEY)).commits
            kinds = [operation.value.WhichOneof("kind") for operation in commit.event.operations]
            assert kinds == ["raw", "json"]

    run(scenario)


def test_explanation_includes_previews_of_read_values(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "policy", f'"{"x" * 1000}"'), ("a", "unread", "1"))
            read = [{**AGENT, "key": "policy", "version": 1}]
            await node.commit(("a", "k", f'"{"y" * 1000}"'), preconditions=read)
            response = await query(node, "Explain", **KEY)
            decision, policy = [commit.event.operations for commit in response.commits]
            assert len(decision[0].value.json) == 1002
            assert policy[0].value.preview.size_bytes == 1002
            assert policy[0].value.preview.start.startswith(b'"xxx')
            assert policy[1].value.json == b""

    run(scenario)


def test_explain_reports_truncation(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await write_causal_history(node)
            for limit, expected, truncated in ((1, [4], True), (3, [4, 3, 2], True), (4, 4, False)):
                pages = await node.call("history", "Explain", **KEY, limit=limit)
                commit_timestamps = [
                    commit.event.commit_ts for page in pages for commit in page.commits
                ]
                assert commit_timestamps == ([4, 3, 2, 1] if expected == 4 else expected)
                assert pages[-1].truncated is truncated
            missing = await query(node, "Explain", **{**KEY, "key": "never"})
            assert not missing.commits
            error = await node.expect_error(
                "history", "Explain", **KEY, limit=limits.EXPLAIN_COMMITS_MAX + 1
            )
            assert error.details.limit.name == "explain_commits_max"

    run(scenario)


def test_explain_follows_system_records(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "source", "1"))
            await node.commit(label("a", "x", 1), cursor("mine", 1))
            await node.commit(("a", "k", "1"), metadata={"caused_by": [2]})
            response = await query(node, "Explain", **KEY)
            changes = [
                operation.system_change for operation in response.commits[1].event.operations
            ]
            assert (changes[0].label.name, changes[0].label.commit_ts) == ("x", 1)
            assert (changes[1].cursor.name, changes[1].cursor.position) == ("mine", 1)

    run(scenario)


def test_diff_reports_added_removed_and_changed_keys(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "same", "1"), ("a", "gone", "1"), ("a", "new", "1"))
            await node.commit(("a", "gone", None), ("a", "new", "2"), ("a", "added", b"x"))
            await node.commit(("b", "same", "1"), ("b", "new", "9"))
            response = await query(node, "Diff", **AGENT, a={"commit_ts": 1})
            assert (response.a, response.b, response.served_at) == (1, 3, 3)
            assert [(key.key, key.a.exists, key.b.exists) for key in response.keys] == [
                ("added", False, True),
                ("gone", True, False),
                ("new", True, True),
            ]
            assert (response.keys[2].a.value.json, response.keys[2].b.value.json) == (b"1", b"2")
            assert (response.keys[2].a.version, response.keys[2].b.commit_ts) == (1, 2)
            cross_agent_diff = await query(node, "Diff", **AGENT, other_agent_id="b", prefix="n")
            assert [(key.key, key.b.value.json) for key in cross_agent_diff.keys] == [("new", b"9")]
            empty = await query(node, "Diff", **AGENT, a={"commit_ts": 2}, b={"commit_ts": 2})
            assert not empty.keys

    run(scenario)


def test_diff_resolves_each_label_against_its_own_agent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(("b", "k", "2"))
            await node.commit(label("a", "mine", 1), label("b", "theirs", 2))
            response = await query(
                node,
                "Diff",
                **AGENT,
                a={"label": "mine"},
                other_agent_id="b",
                b={"label": "theirs"},
            )
            assert (response.a, response.b) == (1, 2)
            error = await node.expect_error("history", "Diff", **AGENT, b={"label": "theirs"})
            assert error.reason == "REASON_LABEL_NOT_FOUND"

    run(scenario)


def test_labels_are_listed_with_the_commit_that_set_them(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"), ("b", "k", "1"))
            committed = await node.commit(
                label("a", "z", 1), label("a", "b", 1), label("b", "x", 1)
            )
            await node.commit(label("a", "z", 2))
            await node.commit(label("a", "gone", 1))
            await node.commit(label("a", "gone", 0))
            labels = (await query(node, "ListLabels", **AGENT)).labels
            assert [(row.name, row.commit_ts, row.version, row.set_at) for row in labels] == [
                ("b", 1, 1, 2),
                ("z", 2, 2, 3),
            ]
            assert labels[0].set_at_us == committed.committed_at_us

    run(scenario)


def test_every_read_accepts_a_label_as_a_point(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(("a", "k", "2"))
            await node.commit(label("a", "then", 1))
            at = {"label": "then"}
            response = await node.call("state", "Get", **KEY, at=at)
            assert (response.record.value.json, response.served_at) == (b"1", 1)
            batch = await node.call("state", "GetMany", **AGENT, keys=["k"], at=at)
            assert (batch.records[0].version, batch.served_at) == (1, 1)
            for service, name in (("state", "Scan"), ("state", "ListKeys"), ("history", "Blame")):
                (page,) = await node.call(service, name, **AGENT, at=at)
                assert page.served_at == 1
            error = await node.expect_error("state", "Get", **KEY, at={"label": "never"})
            assert (error.code, error.reason) == (Code.NOT_FOUND, "REASON_LABEL_NOT_FOUND")
            assert "'then'" in error.text

    run(scenario)


def test_lineage_reports_ancestry_and_forks(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            await node.commit(fork("b", "a", 1))
            await node.commit(fork("c", "b", 2))
            await node.commit(("b", "k", "2"))
            lineage = await query(node, "Lineage", namespace="ns", agent_id="c")
            assert [
                (point.agent_id, point.parent_id, point.commit_ts, point.forked_at)
                for point in lineage.ancestry
            ] == [("c", "b", 2, 3), ("b", "a", 1, 2)]
            parent = await query(node, "Lineage", **AGENT)
            assert not parent.ancestry
            assert [point.agent_id for point in parent.forks] == ["b"]
            versions = (await query(node, "Versions", **{**KEY, "agent_id": "b"})).versions
            assert [(version.agent_id, version.record.version) for version in versions] == [
                ("a", 1),
                ("b", 2),
            ]
            diff = await query(node, "Diff", **AGENT, other_agent_id="b")
            assert [key.key for key in diff.keys] == ["k"]

    run(scenario)


def test_cursor_reports_position_existence_and_version(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            fields = {"namespace": "ns", "name": "mine"}
            await node.commit(("a", "k", "1"))
            missing = (await query(node, "GetCursor", **fields)).cursor
            assert (missing.name, missing.exists, missing.version) == ("mine", False, 0)
            await node.commit(cursor("mine", 1, agent_id="a", prefix="k"), cursor("other"))
            saved = (await query(node, "GetCursor", **fields)).cursor
            assert (saved.position, saved.agent_id, saved.prefix) == (1, "a", "k")
            assert (saved.set_at, saved.version, saved.exists) == (2, 1, True)
            await node.commit(cursor("mine", deleted=True))
            deleted = await query(node, "GetCursor", **fields)
            assert (deleted.cursor.exists, deleted.cursor.version, deleted.cursor.set_at) == (
                False,
                2,
                0,
            )
            assert deleted.served_at == 3
            listing = await query(node, "ListCursors", namespace="ns")
            assert [(row.name, row.exists) for row in listing.cursors] == [("other", True)]

    run(scenario)


def test_acknowledged_cursor_does_not_wake_watchers(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            watch = node.stream("state", "Replay", namespace="ns", follow=True)
            await watch.read()
            await node.commit(cursor("mine", 0))
            await node.commit(("a", "k", "1"))
            events = []
            while not events:
                events = (await watch.read()).events
            assert [event.commit_ts for event in events] == [2]
            watch.cancel()

    run(scenario)


def test_verify_covers_all_events_a_suffix_or_one_agent(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            for _ in range(5):
                await node.commit(("a", "k", "1"))
                await node.commit(("b", "k", "2"))
            (page,) = await node.call("state", "Replay", last=1)
            for fields, events in (({}, 10), ({"after": 4}, 6), (AGENT, 5)):
                response = (await node.call("history", "Verify", **fields))[-1]
                assert (response.events, response.finished, response.bad_commit_ts) == (
                    events,
                    True,
                    0,
                )
            complete = (await node.call("history", "Verify"))[-1]
            assert (complete.through, complete.chain_hash) == (10, page.events[0].hash)

    run(scenario)


@pytest.mark.parametrize(
    ("name", "fields", "reason"),
    [
        ("Resolve", {"at": {"commit_ts": 9}}, "FUTURE_POINT"),
        ("Resolve", {"at": {"time_us": 1}}, "BEFORE_BEGINNING"),
        ("Resolve", {"at": {}}, "INVALID_ARGUMENT"),
        ("Resolve", {"at": {"label": "x"}}, "INVALID_ARGUMENT"),
        ("Resolve", {**AGENT, "at": {"label": "x"}}, "LABEL_NOT_FOUND"),
        ("Resolve", {"namespace": "\n"}, "INVALID_ARGUMENT"),
        ("Resolve", {"agent_id": "a"}, "INVALID_ARGUMENT"),
        ("Resolve", {"consistency": 9}, "INVALID_ARGUMENT"),
        ("Versions", AGENT, "INVALID_ARGUMENT"),
        ("Versions", {**KEY, "key": "\0label\0x"}, "INVALID_ARGUMENT"),
        ("Versions", {**KEY, "start": {"time_us": -1}}, "INVALID_ARGUMENT"),
        ("Blame", {"namespace": "ns"}, "INVALID_ARGUMENT"),
        ("Blame", {**AGENT, "at": {"commit_ts": 9}}, "FUTURE_POINT"),
        ("Explain", {**KEY, "version": 1, "at": {"commit_ts": 1}}, "INVALID_ARGUMENT"),
        ("Explain", {**KEY, "at": {"time_us": 1}}, "BEFORE_BEGINNING"),
        ("Explain", AGENT, "INVALID_ARGUMENT"),
        ("Impact", {**KEY, "last_version": 1}, "INVALID_ARGUMENT"),
        ("Impact", {**KEY, "version": 2, "last_version": 1}, "INVALID_ARGUMENT"),
        ("Impact", {**KEY, "version": 1, "after": 2**64 - 1}, "FUTURE_POINT"),
        ("Diff", {}, "INVALID_ARGUMENT"),
        ("Diff", {**AGENT, "other_agent_id": "\0cursors"}, "INVALID_ARGUMENT"),
        ("Diff", {**AGENT, "a": {"commit_ts": 9}}, "FUTURE_POINT"),
        ("Diff", {**AGENT, "b": {"time_us": 10**17}}, "FUTURE_POINT"),
        ("ListLabels", {"namespace": "ns"}, "INVALID_ARGUMENT"),
        ("Lineage", {"agent_id": "a"}, "INVALID_ARGUMENT"),
        ("GetCursor", {"namespace": "ns"}, "INVALID_ARGUMENT"),
        ("GetCursor", {"namespace": "ns", "name": "x" * 1025}, "TOO_LARGE"),
        ("ListCursors", {}, "INVALID_ARGUMENT"),
        ("Verify", {"namespace": "ns"}, "INVALID_ARGUMENT"),
        ("Verify", {"agent_id": "a"}, "INVALID_ARGUMENT"),
        ("Verify", {**AGENT, "after": 1}, "INVALID_ARGUMENT"),
        ("Verify", {"after": 9}, "FUTURE_POINT"),
    ],
)
def test_invalid_request_is_rejected(tmp_path, name, fields, reason):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            error = await node.expect_error("history", name, **fields)
            assert error.reason == f"REASON_{reason}"
            assert error.text

    run(scenario)


def test_follower_redirects_unless_the_read_is_stale(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            node.consensus.follow(node.consensus.other)
            for name, fields in CALLS.items():
                if name == "Verify":
                    response = await node.call("history", name)
                    assert response[-1].events == 1
                    continue
                error = await node.expect_error("history", name, **fields)
                assert error.reason == "REASON_NOT_LEADER", name
                assert error.details.leader.address == OTHER_ADDRESS
                stale = await query(node, name, **fields, consistency="CONSISTENCY_STALE")
                assert stale.served_at == 1, name

    run(scenario)


def test_oversized_row_is_rejected_with_its_limit(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            fields = ",".join(f'"{number}":1' for number in range(500))
            metadata = {"reason": "x" * 10_000}
            await node.commit(("a", "k", "{" + fields + "}"), metadata=metadata)
            error = await node.expect_error("history", "Blame", **AGENT, fields=True)
            assert error.details.limit.name == "blame_bytes_max"
            assert error.code is Code.INVALID_ARGUMENT
            assert len((await query(node, "Blame", **AGENT)).keys) == 1

    run(scenario)


def test_small_client_clock_skew_is_tolerated(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "1"))
            time_us = time.time_ns() // 1000 + 100_000
            response = await node.call("history", "Resolve", at={"time_us": time_us})
            assert response.commit_ts == 1
            assert time.time_ns() // 1000 > time_us
            error = await node.expect_error("history", "Resolve", at={"time_us": time_us + 10**9})
            assert error.reason == "REASON_FUTURE_POINT"

    run(scenario)


def test_a_rule_for_whole_names_waits_for_its_feature_level(tmp_path):
    """An older member would read it as a plain prefix, and trim what the others keep."""
    limit = {"versions": 1, "whole_names": True}

    async def scenario():
        async with serving(tmp_path) as node:
            node.consensus.set_status(level=WHOLE_NAMES_LEVEL - 1)
            with pytest.raises(CallError, match="needs feature level 8"):
                await node.commit(rule("zone-7", **limit))
            with pytest.raises(CallError, match="needs feature level 8"):
                await query(node, "PreviewRule", namespace="ns", rule=limit, names_only=True)
            assert not (await query(node, "ListRules", namespace="ns")).rules
            await node.commit(rule("zone-7", versions=1))

            node.consensus.set_status(level=WHOLE_NAMES_LEVEL)
            await node.commit(rule("zone-7", **limit))
            (stored,) = (await query(node, "ListRules", namespace="ns")).rules
            assert stored.whole_names

    run(scenario)


def test_only_a_stored_rule_may_end_a_whole_name_in_a_recent_letter(tmp_path, monkeypatch):
    name = "zone-\U00031350"

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address, namespace="ns") as sdk:
            with monkeypatch.context() as earlier_release:
                earlier_release.setattr(retention, "depends_on_python", lambda _: False)
                await node.commit(rule(name, versions=1, whole_names=True))
            await sdk.retention.set(agents=name, versions=2)
            (stored,) = (await query(node, "ListRules", namespace="ns")).rules
            assert (stored.versions, stored.whole_names) == (2, True)

            await sdk.retention.delete(agents=name)
            with pytest.raises(CallError, match="not every version of Python"):
                await node.commit(rule(name, versions=1, whole_names=True))
            assert await sdk.retention.list() == []

    run(scenario)
