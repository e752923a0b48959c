"""Selections by vectors, through the gRPC API of a real node."""

import asyncio
import json
from random import Random

import msgspec
import pytest
from statehouse_proto.v2.state_pb2 import NearestResponse, Selected
from statehouse_server.core import limits
from statehouse_server.core.pages import AgentScan, Scope
from statehouse_server.rpc.services.selections import service

from tests.helpers.served_node import fork, operation
from tests.unit.rpc.services.selection_support import cosine, on_a_node, packed


def scan(agent_id="a", prefix="", at=None, conditions=(), **ranking):
    ranking = {"vector": b"12", "models": ["m"], "limit": 10} | ranking
    selection = {"conditions": conditions, "nearest": ranking}
    return {
        "namespace": "ns",
        "agent_id": agent_id,
        "prefix": prefix,
        "at": at,
        "selection": selection,
    }


def record(key, *vectors, value=None, model="m", attachment=b""):
    if vectors:
        embedding = model, len(vectors[0]), packed(*vectors)
        attachment = msgspec.msgpack.encode({"embedding": embedding})
    content = {"json": json.dumps(value).encode(), "attachment": attachment}
    return operation("a", key, None) | {"value": content}


async def nearest(served, vector=(1, 0), **fields):
    result = NearestResponse()
    for message in await served.call("state", "Scan", **scan(**fields, vector=packed(vector))):
        result.MergeFrom(message.selected.ranking)
    return result


@on_a_node
async def test_the_best_vector_of_each_record_counts_and_ties_go_by_key(served):
    random = Random(1)
    pool = [[random.randint(-32768, 32767) for _ in range(5)] for _ in range(300)] + [[0] * 5]
    stored = {f"k{n}": random.choices(pool, k=1 + n % 3) for n in range(700)}
    await served.commit(*(record(key, *vectors) for key, vectors in stored.items()))

    for query, limit in ((pool[0], 20), (pool[1], 1024), ([0] * 5, 3)):
        scores = {key: max(cosine(query, each) for each in stored[key]) for key in stored}
        best = sorted(scores, key=lambda key: (-round(scores[key], 12), key))[:limit]
        result = await nearest(served, query, limit=limit)
        assert (list(result.keys), result.ranked_records) == (best, 700)
        assert list(result.scores) == pytest.approx([scores[key] for key in best], abs=1e-12)


@on_a_node
async def test_it_reads_a_prefix_a_fork_and_the_past(served):
    first = await served.commit(record("p/1", (1, 0)), record("p/2", (1, 1)), record("q", (1, 0)))
    await served.commit(fork("f", "a", first.commit_ts))
    await served.commit(record("p/1", (-1, 0)), record("p/3", (0, 1)), ("a", "p/2", None))

    assert (await nearest(served, prefix="p/")).keys == ["p/3", "p/1"]
    assert (await nearest(served, prefix="p/", agent_id="f")).keys == ["p/1", "p/2"]
    past = await nearest(served, prefix="p/", at={"commit_ts": first.commit_ts})
    assert past.keys == ["p/1", "p/2"]


@on_a_node
async def test_records_without_usable_vectors_are_listed_by_their_reason(served):
    broken = [["m", 2, b"odd"], ["m", 0, b"1234"], ["m", 2, b""], ["m", 2, "text"], ["m"], 7]
    await served.commit(
        *(record(f"other{n}", (1, 0), model="other") for n in range(3)),
        record("wide", (1, 0, 0)),
        record("bare"),
        record("marked", attachment=b"wanted, skip"),
        record("skipped", attachment=b"skip"),
        *(
            record(f"broken{n}", attachment=msgspec.msgpack.encode({"embedding": field}))
            for n, field in enumerate(broken)
        ),
    )

    result = await nearest(served, limit=2, wanted_mark=b"wanted", unwanted_mark=b"skip")
    assert {(g.model, g.dims, g.is_wanted): (g.count, g.keys) for g in result.unranked} == {
        ("other", 2, False): (3, ["other0", "other1"]),
        ("m", 3, False): (1, ["wide"]),
        ("", 0, True): (2, ["bare", "marked"]),
        ("", 0, False): (6, ["broken0", "broken1"]),
    }
    assert (result.keys, result.scanned_records, result.has_unlisted_groups) == ([], 13, False)

    await served.commit(*(record(f"z{n}", (1, 0), model=str(n)) for n in range(9)))
    result = await nearest(served)
    assert (len(result.unranked), result.has_unlisted_groups) == (8, True)


@on_a_node
async def test_conditions_leave_out_only_what_certainly_fails(served):
    values = {"low": {"n": 1}, "high": {"n": 9}, "list": [1], "long": {"n": 1, "t": "x" * 70_000}}
    await served.commit(*(record(key, (1, 0), value=value) for key, value in values.items()))
    raw = record("raw", (1, 0))
    raw["value"]["raw"] = raw["value"].pop("json")
    await served.commit(raw)

    assert (await nearest(served, conditions=['["n","$gt",5]'])).keys == ["high", "raw"]


@on_a_node
async def test_an_invalid_request_is_rejected_without_quoting_it(served):
    conditions = [
        "secret",
        '["secret","$eq"]',
        '["a","secret",1]',
        '["a","$in","secret"]',
        json.dumps(["a", "$eq", "secret" * 3000]),
        '["a","$eq",' + "[" * 8000 + "]" * 8000 + "]",
    ]
    for fields in (
        *({"vector": vector} for vector in (b"", b"odd", bytes(256 * 1024 + 2))),
        *({"limit": limit} for limit in (0, 1025)),
        *({"conditions": [text]} for text in conditions),
        {"conditions": ['["a","$eq",1]'] * 17},
        {"models": ["m"] * 1025},
        {"wanted_mark": bytes(1025)},
    ):
        error = await served.expect_error("state", "Scan", **scan(**fields))
        assert error.reason == "REASON_INVALID_ARGUMENT"
        assert "secret" not in error.text


@on_a_node
async def test_searches_beyond_the_limit_wait_for_their_turn(served):
    await served.commit(record("k", (1, 0)))
    running, most, may_end = 0, 0, asyncio.Event()

    def held(*_):
        nonlocal running, most
        running += 1
        most = max(most, running)
        while not may_end.is_set():
            yield None
        running -= 1
        yield Selected(ranking={"keys": ["k"]})

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(service._ORDERS, "nearest", held)
        count = limits.RUNNING_SEARCHES_MAX + 2
        streams = [served.stream("state", "Scan", **scan()) for _ in range(count)]
        for stream in streams:
            await stream.read()  # Each call, running or waiting, sends keepalives.
        while running < limits.RUNNING_SEARCHES_MAX:
            await streams[0].read()
        await served.commit(record("bystander"))
        may_end.set()
        for stream in streams:
            while not (await stream.read()).selected.ranking.keys:
                pass
    assert most == limits.RUNNING_SEARCHES_MAX


@on_a_node
async def test_a_record_that_is_erased_during_the_scan_is_not_ranked(served):
    large = record("a large one", value="x" * 300_000)
    await served.commit(large, record("erased", (1, 0)), record("kept", (1, 1)))
    with served.files.store.view() as view:
        rows = filter(
            None, view.page_reader(view.commit_ts)._rows.of_agent(AgentScan(Scope("ns", "a")))
        )
        assert next(rows).key == "a large one"  # It has found all keys, and read no further.
        erasure = {"erasure": {"key": "erased"}}
        await served.commit({"namespace": "ns", "agent_id": "a", "system_change": erasure})
        while served.files.store.head.erasures:
            await asyncio.sleep(0.01)
        assert [row.key for row in rows] == ["kept"]
