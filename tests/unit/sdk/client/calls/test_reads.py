"""Batch reads, previews and event context, against a real node."""

import asyncio
import json
from decimal import Decimal

import pytest
from statehouse._client.calls import history
from statehouse.errors import (
    HistoryRewrittenError,
    InvalidRequestError,
    ProtocolError,
    TypeMismatchError,
)
from statehouse.models import Head, Preview
from statehouse_server.core.keys import Table, agent_key

from statehouse import AsyncStatehouse, Get, Scan
from tests.helpers.served_node import run, serving


def test_batch_read_across_agents_uses_one_commit(run_with_client):
    async def scenario(client):
        await client.put("a", "goal", "water")
        for number in range(4):
            await client.put("b", f"episode/{number}", number)
        await client.with_options(namespace="other").put("c", "k", 1)
        queries = (
            Get("a", "goal"),
            Scan("b", "episode/", limit=2, reverse=True),
            Get("a", "none"),
            Scan("nobody"),
            Get("c", "k", "other"),
            Scan("b", "episode/", after="episode/2"),
        )
        goal, newest, missing, empty, other, later = await client.read(*queries)
        assert (goal.value, other.value, empty) == ("water", 1, [])
        assert (missing.key, missing.exists) == ("none", False)
        assert [record.value for record in newest] == [3, 2]
        assert [record.value for record in later] == [3]
        assert {record.served_at for record in (goal, *newest, missing, other)} == {6}
        (early,) = await client.read(Scan("b"), at=3, stale=True)
        assert [record.value for record in early] == [0, 1]
        earlier = await client.as_of(3)
        assert await earlier.read(Scan("b"), Get("b", "episode/2")) == [
            early,
            await earlier.get_state("b", "episode/2"),
        ]
        await client.labels.set("b", "half", at=3)
        now, initial, at_label = await client.read(
            Get("b", "episode/3"), Get("a", "goal", at=1), Scan("b", at="half")
        )
        assert (now.value, initial.value, at_label) == (3, "water", early)
        assert (now.served_at, initial.served_at) == (7, 1)
        assert await client.read() == []
        with pytest.raises(InvalidRequestError, match="belongs to an agent"):
            await client.read(Get("a", "goal"), at="a label")
        with pytest.raises(InvalidRequestError, match="does not start with the prefix"):
            await client.read(Scan("b", "episode/", after="x"))

    run_with_client(scenario)


def test_long_values_are_truncated_and_report_their_size(run_with_client):
    async def scenario(client):
        text = "\u00e9" * 1000
        await client.put("a", "raw", b"x" * 1000)
        await client.put("a", "text", text)
        await client.put("a", "short", [1])
        size_bytes = len(json.dumps(text, ensure_ascii=False).encode())
        preview = {"preview_bytes": 10}

        def check(values):
            raw, short, long = values
            assert {type(raw), type(long)} == {Preview}
            assert (raw.start, raw.size_bytes) == (b"x" * 10, 1000)
            # The tenth byte is half of a character.
            assert (long.start, long.size_bytes) == ('"' + "\u00e9" * 4, size_bytes)
            assert short == [1]

        keys = ["raw", "short", "text"]
        check([(await client.get_state("a", key, **preview)).value for key in keys])
        check([record.value for record in (await client.get_many("a", keys, **preview)).values()])
        scanned = await client.scan_prefix("a", "", **preview)
        check([record.value for record in scanned])
        assert scanned[0].to_dict()["size_bytes"] == 1000
        check([record.value for record in (await client.read(Scan("a"), **preview))[0]])
        events = [event async for event in client.replay("a", **preview)]
        check([events[index].operations[0].value for index in (0, 2, 1)])
        assert str(size_bytes) in str(events[1])
        versions = [record for key in keys async for record in client.history("a", key, **preview)]
        check([record.value for record in versions])
        changes = (await client.diff("a", 0, **preview)).added
        check([change.after.value for change in changes])
        sizes = await client.scan_prefix("a", "", preview_bytes=0)
        assert [record.value.size_bytes for record in sizes] == [1000, 3, size_bytes]
        with pytest.raises(InvalidRequestError):
            await client.get_state("a", "raw", preview_bytes=-1)

    run_with_client(scenario)


def test_replay_reports_reads_and_previous_values(run_with_client):
    async def scenario(client):
        await client.put("a", "k", 1)
        async with client.begin_transaction() as tx:
            await tx.get_state("a", "k")
            await tx.get_state("a", "none")
            await tx.list_keys("a", prefix="k")
            tx.write("a", "k", 2)
            tx.write("a", "k", 3)
            tx.write("a", "new", 4)
        await client.fork("a", "f")
        await client.put("f", "k", 5)
        events = [event async for event in client.replay("f", with_reads=True, with_before=True)]
        second, last = events[1], events[-1]
        assert [(read.key, read.version, read.commit_ts) for read in second.reads] == [
            ("k", 1, 1),
            ("none", 0, 0),
            ("k", 1, 1),
        ]
        assert [str(key_range) for key_range in second.ranges] == ["a/k*"]
        before = [operation.before for operation in second.operations]
        assert [(record.value, record.version, record.exists) for record in before] == [
            (1, 1, True),
            (2, 2, True),
            (None, 0, False),
        ]
        assert last.operations[0].before.value == 3
        assert second.to_dict()["operations"][0]["before"]["value"] == 1
        events_without_context = [event async for event in client.replay("a")]
        assert (
            events_without_context[1].reads,
            events_without_context[1].operations[0].before,
        ) == (None, None)
        assert "reads" not in events_without_context[1].to_dict()

    run_with_client(scenario)


def test_recent_activity_is_paginated_and_grouped(run_with_client):
    async def scenario(client):
        for name in ("chat/1", "a", "chat/2", "b"):
            await client.put(name, "k", name, run_id=f"run of {name}", actor="me")
        async with client.begin_transaction() as tx:
            tx.delete("a", "k")
        recent = await client.activity.recent_agents(delimiter="/")
        summaries = [
            (agent.agent_id, agent.agents, agent.is_live, agent.events) for agent in recent.agents
        ]
        assert summaries == [("a", 0, False, 2), ("b", 0, True, 1), ("chat/", 2, True, 0)]
        assert recent.next is None
        assert recent.agents[1].last.metadata.actor == "me"
        assert recent.agents[1].to_dict()["last"]["commit_ts"] == 4
        page = await client.activity.recent_agents("chat/", limit=1)
        assert [agent.agent_id for agent in page.agents] == ["chat/2"]
        page = await client.activity.recent_agents("chat/", before=page.next)
        assert [agent.agent_id for agent in page.agents] == ["chat/1"]
        runs = await client.activity.recent_runs(limit=2)
        assert [(run.run_id, run.agents) for run in runs.runs] == [
            ("run of b", ("b",)),
            ("run of chat/2", ("chat/2",)),
        ]
        assert [run.run_id for run in (await client.activity.recent_runs("a")).runs] == ["run of a"]
        assert await client.list_agents(live=True) == ["b", "chat/1", "chat/2"]
        assert (await client.activity.recent_agents(limit=0)).agents == ()

    run_with_client(scenario)


def test_a_node_that_cannot_divide_a_commit_is_refused(run_with_client, monkeypatch):
    async def scenario(client):
        async with client.begin_transaction() as tx:
            for name in "abc":
                tx.write(name, "k", 1)
        first = await client.activity.recent_agents(limit=2)
        monkeypatch.setattr(history, "position_fields", lambda before: {})
        assert len((await client.activity.recent_agents(limit=3)).agents) == 3
        with pytest.raises(ProtocolError, match="older than the client"):
            await client.activity.recent_agents(limit=2)
        assert [agent.agent_id for agent in first.agents] == ["a", "b"]

    run_with_client(scenario)


def test_activity_counts_the_events_of_an_agent_over_time(run_with_client):
    async def scenario(client):
        for _ in range(30):
            await client.put("a", "k", 1)
            await client.put("b", "k", 1)
        full_range = await client.activity.histogram("a", columns=7)
        assert (sum(full_range.counts), len(full_range.counts), len(full_range.points)) == (
            30,
            7,
            8,
        )
        assert (full_range.events, full_range.points[0], full_range.points[-1]) == (30, 0, 59)
        assert full_range.start < full_range.end
        partial_range = await client.activity.histogram("a", 11, 20, columns=1)
        assert (partial_range.counts, partial_range.events) == ((5,), 10)
        empty = await client.activity.histogram("nobody")
        assert (empty.counts, empty.start, empty.events) == ((), None, 0)
        for columns in (0, 1001):
            with pytest.raises(InvalidRequestError, match="between 1 and 1000"):
                await client.activity.histogram("a", columns=columns)

    run_with_client(scenario)


def test_verified_reads_reject_data_modified_on_disk(tmp_path, monkeypatch):
    """Covers every read of the client and of a transaction. Other reads still succeed."""
    # The node would hand over leadership, but has no real peer.
    monkeypatch.setattr(
        "statehouse_server.node.node.Node._step_down", lambda _: asyncio.sleep(0, False)
    )

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            await client.put("a", "goal", "water")
            await client.put("b", "goal", "shade")
            head = await client.head()
            assert (await client.get_state("a", "goal", verified=head)).value == "water"
            forged_head = Head(head.commit_ts, bytes(32))
            with pytest.raises(HistoryRewrittenError, match="differs from the commit") as raised:
                await client.get_state("b", "goal", verified=forged_head)
            assert raised.value.commit_ts == 2
            future_head = {"commit_ts": 9, "chain_hash": bytes(32)}
            names = {"namespace": "default", "agent_id": "a", "key": "goal"}
            rejection = await node.expect_error(
                "state", "Get", **names, consistency=1, verified=future_head
            )
            assert rejection.reason == "REASON_NOT_READY"  # Another node may have that commit.
            rejection = await node.expect_error("state", "Get", **names, verified=future_head)
            assert rejection.reason == "REASON_REWRITTEN"
            database = node.files.store._database
            agent = agent_key("default", "a")
            ((key, row),) = database.forward(Table.RECORDS, agent, agent)
            database.write([(Table.RECORDS, key, row.replace(b"water", b"fires"))], [])

            def reads(client, agent_id, **verified):
                return [
                    client.get_many(agent_id, ["goal"], **verified),
                    client.scan_prefix(agent_id, "", **verified),
                    client.read(Get("b", "goal"), Scan(agent_id), **verified),
                ]

            def read_past(agent_id, **verified):
                return client.read(Get("b", "goal"), Get(agent_id, "goal", at=1), **verified)

            async def history(agent_id, **verified):
                return [record async for record in client.history(agent_id, "goal", **verified)]

            def more_reads(agent_id, **verified):
                return [
                    history(agent_id, **verified),
                    client.get_state(agent_id, "goal", **verified),
                    client.get_state(agent_id, "goal", stale=True, **verified),
                    client.snapshot(agent_id, **verified),
                    read_past(agent_id, **verified),
                    *reads(client, agent_id, **verified),
                ]

            for read in more_reads("b", verified=True) + more_reads("a"):
                await read
            tx = client.begin_transaction(verified=True)
            for read in [
                *more_reads("a", verified=True),
                *reads(tx, "a"),
                tx.get_state("a", "goal"),
            ]:
                with pytest.raises(HistoryRewrittenError, match="what was committed") as raised:
                    await read
                assert raised.value.commit_ts == 1

    run(scenario)


def test_recent_keys_are_the_live_keys_written_last(statehouse):
    for key in ("note/a", "note/b", "note/c", "other", "note/a"):
        statehouse.put("agent", key, 1)
    before = statehouse.delete("agent", "note/c") - 1
    assert [row.key for row in statehouse.tooling.recent_keys("agent", "note/")] == [
        "note/a",
        "note/b",
    ]
    earlier = statehouse.tooling.recent_keys("agent", "note/", limit=2, at=before)
    assert [row.key for row in earlier] == ["note/a", "note/c"]
    assert statehouse.tooling.recent_keys("agent", limit=0) == []
    with pytest.raises(InvalidRequestError, match="at most 1024"):
        statehouse.tooling.recent_keys("agent", limit=1025)


def test_scans_convert_their_values(run_with_client):
    async def scenario(client):
        await client.put("a", "price/1", Decimal("4.90"))
        (record,) = await client.scan_prefix("a", "price/", type=Decimal)
        assert (record.key, record.value) == ("price/1", Decimal("4.90"))
        async with client.begin_transaction() as tx:
            tx.put("a", "price/2", Decimal(2))
            records = await tx.scan_prefix("a", "price/", type=Decimal)
            assert sum(record.value for record in records) == Decimal("6.90")
            assert await tx.get("a", "price/1") == "4.90"
        with pytest.raises(TypeMismatchError, match="'price/1' of agent 'a'"):
            await client.scan_prefix("a", "price/", type=list[int])

    run_with_client(scenario)


def test_a_recent_agent_counts_the_operations_that_its_last_event_leaves_out(run_with_client):
    async def scenario(client):
        async with client.begin_transaction() as tx:
            tx.put("other", "k", 0)
            for number in range(25):
                tx.put("import", f"key-{number}", number)
        recent = await client.activity.recent_agents()
        last = {agent.agent_id: agent.last for agent in recent.agents}
        assert (len(last["import"].operations), last["import"].omitted_count) == (10, 15)
        assert last["other"].omitted_count == 0

    run_with_client(scenario)
