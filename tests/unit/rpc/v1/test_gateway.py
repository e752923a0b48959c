import asyncio
import threading

import grpc
import pytest
from google.protobuf import struct_pb2
from statehouse_server.core import limits
from statehouse_server.rpc.v1 import gateway, leader_route
from statehouse_server.rpc.v1.values import NESTING_MAX

from tests.helpers.served_node import CallError, fork, label, run, serving
from tests.helpers.suspension import until_suspended_in
from tests.helpers.waiting import TIMEOUT_S

Code = grpc.StatusCode
KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
AGENT = {"namespace": "ns", "agent_id": "a"}


async def begin(node, **fields):
    return (await node.call("v1", "BeginTransaction", **fields)).txn_id


async def write(node, txn_id, key, value, **names):
    names = {"namespace": "ns", "agent_id": "a", **names}
    return await node.call("v1", "Write", txn_id=txn_id, key=key, value=value, **names)


async def commit_values(node, **values):
    txn_id = await begin(node)
    for key, value in values.items():
        await write(node, txn_id, key, value)
    return (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts


def test_transaction_is_invisible_until_it_commits_atomically(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1, "deep": [{"x": [None, True]}]})
            await write(node, txn_id, "j", {})
            await node.call("v1", "Delete", txn_id=txn_id, namespace="ns", agent_id="a", key="z")
            assert not (await node.call("v1", "GetState", **KEY)).exists
            commit_ts = (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts
            assert commit_ts == 1
            response = await node.call("v1", "GetState", **KEY)
            assert (response.version, response.commit_ts, response.exists) == (1, 1, True)
            assert response.value["deep"][0]["x"][1] is True
            keys = await node.call("v1", "ListKeys", **AGENT)
            assert list(keys.keys) == ["j", "k"]
            deleted = await node.call("v1", "GetState", **{**KEY, "key": "z"})
            assert (deleted.exists, deleted.version, deleted.commit_ts) == (False, 1, 1)
            assert not deleted.HasField("value")

    run(scenario)


def test_integral_numbers_are_integers_in_v2(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await commit_values(node, k={"n": 3, "half": 0.5})
            response = await node.call("state", "Get", **KEY)
            assert response.record.value.json == b'{"half":0.5,"n":3}'

    run(scenario)


def test_versions_are_readable_and_unknown_ones_are_not_errors(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await commit_values(node, k={"n": 1})
            await commit_values(node, k={"n": 2})
            for version, number in ((1, 1), (2, 2)):
                response = await node.call("v1", "GetStateAtVersion", **KEY, version=version)
                assert response.value["n"] == number
            for version in (0, 3, 2**64 - 1):
                response = await node.call("v1", "GetStateAtVersion", **KEY, version=version)
                assert (response.exists, response.version, response.commit_ts) == (False, 0, 0)

    run(scenario)


def test_scans_and_replays_return_only_what_was_requested(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "p/1", {"n": 1})
            await write(node, txn_id, "p/2", {"n": 2}, agent_id="b")
            await node.call("v1", "Delete", txn_id=txn_id, namespace="ns", agent_id="a", key="p/0")
            await node.call("v1", "Commit", txn_id=txn_id)
            await commit_values(node, q={"n": 3})
            scan = await node.call("v1", "ScanPrefix", **AGENT, prefix="p/")
            assert [(entry.key, entry.value["n"]) for entry in scan.entries] == [("p/1", 1)]
            events = await node.call("v1", "Replay", **AGENT)
            assert [event.commit_ts for event in events] == [1, 2]
            assert events[0].txn_id == txn_id
            assert [(o.key, o.HasField("value"), o.version) for o in events[0].operations] == [
                ("p/1", True, 1),
                ("p/0", False, 1),
            ]
            for bounds, expected in (
                ({"start_ts": 2}, [2]),
                ({"end_ts": 1}, [1]),
                ({"start_ts": 0, "end_ts": 10**12}, [1, 2]),
                ({"start_ts": 7}, []),
                ({"end_ts": 0}, []),
            ):
                events = await node.call("v1", "Replay", **AGENT, **bounds)
                assert [event.commit_ts for event in events] == expected
            assert await node.call("v1", "Replay", namespace="ns", agent_id="nobody") == []

    run(scenario)


def test_v1_omits_system_records_and_reads_forks_as_agents(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", "{}"))
            await node.commit(("a", "j", "{}"), label("a", "x", 1))
            await node.commit(label("a", "y", 1))
            await node.commit(fork("b", "a", 2))
            for agent_id in ("a", "b"):
                events = await node.call("v1", "Replay", namespace="ns", agent_id=agent_id)
                keys_by_commit = [
                    (event.commit_ts, [o.key for o in event.operations]) for event in events
                ]
                assert keys_by_commit == [(1, ["k"]), (2, ["j"])]
            assert (await node.call("v1", "GetState", **{**KEY, "agent_id": "b"})).exists

    run(scenario)


def test_an_empty_namespace_is_the_default_one(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1}, namespace="")
            await node.call("v1", "Commit", txn_id=txn_id)
            response = await node.call("v1", "GetState", namespace="default", agent_id="a", key="k")
            assert response.exists
            assert (await node.call("v1", "GetState", agent_id="a", key="k")).exists

    run(scenario)


def test_an_empty_transaction_commits(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            assert await commit_values(node) == 1
            assert await commit_values(node, k={}) == 2

    run(scenario)


def test_second_commit_returns_the_first_result_and_later_writes_are_rejected(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            for _ in range(2):
                assert (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1
            with pytest.raises(CallError) as caught:
                await write(node, txn_id, "k", {"n": 2})
            assert caught.value.code is Code.FAILED_PRECONDITION
            assert caught.value.text.startswith("Write failed: Transaction not found")
            await node.call("v1", "Abort", txn_id=txn_id)
            assert (await node.call("v1", "GetState", **KEY)).version == 1

    run(scenario)


def test_unknown_aborted_and_expired_transactions_are_distinguished(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            error = await node.expect_error("v1", "Commit", txn_id="nobody")
            assert (error.code, "not found" in error.text) == (Code.NOT_FOUND, True)
            aborted = await begin(node)
            for _ in range(2):
                await node.call("v1", "Abort", txn_id=aborted)
            error = await node.expect_error("v1", "Commit", txn_id=aborted)
            assert error.code is Code.NOT_FOUND
            expired = await begin(node, timeout_ms=0)
            error = await node.expect_error("v1", "Commit", txn_id=expired)
            assert (error.code, "expired" in error.text) == (Code.DEADLINE_EXCEEDED, True)

    run(scenario)


def test_concurrent_commits_of_one_transaction_apply_it_once(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            responses = await asyncio.gather(
                *[node.call("v1", "Commit", txn_id=txn_id) for _ in range(8)]
            )
            assert {response.commit_ts for response in responses} == {1}
            assert (await node.call("v1", "GetState", **KEY)).version == 1

    run(scenario)


def test_a_commit_that_is_overtaken_by_its_repeat_returns_the_same_result(tmp_path, monkeypatch):
    async def scenario():
        last_commit_ts, is_held = leader_route.LeaderRoute.last_commit_ts, asyncio.Event()
        may_proceed = asyncio.Event()

        async def held_once(route):
            if not is_held.is_set():
                is_held.set()
                await may_proceed.wait()
            return await last_commit_ts(route)

        monkeypatch.setattr(leader_route.LeaderRoute, "last_commit_ts", held_once)
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            first = asyncio.create_task(node.call("v1", "Commit", txn_id=txn_id))
            await is_held.wait()
            repeat = await node.call("v1", "Commit", txn_id=txn_id)
            may_proceed.set()
            assert (await first).commit_ts == repeat.commit_ts == 1

    run(scenario)


def test_lost_response_is_retried_without_a_duplicate(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            node.consensus.drop_responses = 3
            assert await commit_values(node, k={"n": 1}) == 1
            assert await commit_values(node, k={"n": 2}) == 2
            assert (await node.call("v1", "GetState", **KEY)).version == 2

    run(scenario)


def test_retry_timeout_is_an_unknown_outcome_that_a_second_commit_resolves(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_route, "_GIVE_UP_S", 0.05)

    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            node.consensus.drop_responses = 10**6
            error = await node.expect_error("v1", "Commit", txn_id=txn_id)
            assert (error.code, error.reason) == (Code.UNAVAILABLE, "REASON_OUTCOME_UNKNOWN")
            error = await node.expect_error("v1", "Abort", txn_id=txn_id)
            assert error.reason == "REASON_TRANSACTION_FINISHED"
            node.consensus.drop_responses = 0
            assert (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1
            assert (await node.call("v1", "GetState", **KEY)).version == 1

    run(scenario)


def test_commit_waits_for_a_leader(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            node.consensus.follow(None)
            commit = asyncio.create_task(node.call("v1", "Commit", txn_id=txn_id))
            read = asyncio.create_task(node.call("v1", "ListKeys", **AGENT))
            await until_suspended_in(leader_route._Retries.after, calls=2)
            assert not commit.done()
            node.consensus.lead()
            assert (await commit).commit_ts == 1
            await read

    run(scenario)


def test_no_leader_is_a_definite_error_and_the_transaction_stays_open(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_route, "_GIVE_UP_S", 0.05)

    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "k", {"n": 1})
            node.consensus.follow(None)
            for name, fields in (
                ("Commit", {"txn_id": txn_id}),
                ("GetState", KEY),
                ("ListKeys", AGENT),
                ("ScanPrefix", AGENT),
                ("Replay", AGENT),
            ):
                error = await node.expect_error("v1", name, **fields)
                assert (error.code, error.reason) == (Code.UNAVAILABLE, "REASON_NO_LEADER")
            node.consensus.lead()
            assert (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1

    run(scenario)


def test_expired_identity_is_replaced(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as node:
            assert await commit_values(node, k={"n": 1}) == 1
            # An hour later by the store's clock, the session and its stored results are gone.
            store = node.consensus.machine._machine
            real_now_us, hour_us = store._now_us, limits.DEDUP_WINDOW_US
            store._now_us = lambda: real_now_us() + hour_us + 10**6
            for _ in range(3):
                await node.commit(("b", "x", "1"))
            assert await commit_values(node, k={"n": 2}) == 5
            assert (await node.call("v1", "GetState", **KEY)).version == 2

    run(scenario)


@pytest.mark.parametrize(
    "value", ['"text"', "[1]", "null", "7", b"raw", '{"n":9007199254740993}', "deep"]
)
def test_a_value_that_v1_cannot_represent_is_an_error_that_names_the_key(tmp_path, value):
    if value == "deep":
        value = '{"a":' * (NESTING_MAX + 1) + "1" + "}" * (NESTING_MAX + 1)

    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", value))
            for name, fields in (("GetState", KEY), ("ScanPrefix", AGENT), ("Replay", AGENT)):
                error = await node.expect_error("v1", name, **fields)
                assert error.code is Code.INVALID_ARGUMENT
                assert '"k"' in error.text
                assert "statehouse.v2" in error.text
            assert list((await node.call("v1", "ListKeys", **AGENT)).keys) == ["k"]

    run(scenario)


def test_oversized_response_is_rejected_with_the_limit(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            text = '{"s":"' + "x" * 900_000 + '"}'
            for number in range(5):
                await node.commit(("a", f"k{number}", text))
            error = await node.expect_error("v1", "ScanPrefix", **AGENT)
            assert error.details.limit.name == "message_bytes_max"
            page = await node.call("v1", "ScanPrefix", **AGENT, prefix="k1")
            assert len(page.entries) == 1

    run(scenario)


def struct_of_number(number):
    message = struct_pb2.Struct()
    message.fields["x"].number_value = number
    return message


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("", {}),
        ("k\n", {}),
        ("k" * 1025, {}),
        ("k", {"s": "x" * limits.PART_BYTES_MAX}),
        ("k", struct_of_number(float("nan"))),
        ("k", struct_of_number(float("inf"))),
    ],
)
def test_invalid_write_is_rejected_at_once_and_keeps_the_transaction(tmp_path, key, value):
    async def scenario():
        async with serving(tmp_path) as node:
            txn_id = await begin(node)
            await write(node, txn_id, "good", {"n": 1})
            with pytest.raises(CallError) as caught:
                await write(node, txn_id, key, value)
            assert caught.value.code is Code.INVALID_ARGUMENT
            assert (await node.call("v1", "Commit", txn_id=txn_id)).commit_ts == 1
            assert list((await node.call("v1", "ListKeys", **AGENT)).keys) == ["good"]

    run(scenario)


def length_prefixed(payload):
    length, prefix = len(payload), b""
    while length > 127:
        prefix, length = prefix + bytes([length & 127 | 128]), length >> 7
    return prefix + bytes([length]) + payload


def struct_bytes(levels):
    """A Struct of one field "a" that nests such Structs, deeper than protobuf allows."""
    if levels == 0:
        return b""
    value = b"\x2a" + length_prefixed(struct_bytes(levels - 1))
    return b"\x0a" + length_prefixed(b"\x0a\x01a\x12" + length_prefixed(value))


def test_too_deeply_nested_struct_is_rejected_without_a_crash(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            with pytest.raises(CallError) as caught:
                await node.send("v1", "Write", b"\x2a" + length_prefixed(struct_bytes(200)))
            assert caught.value.code is Code.INVALID_ARGUMENT

    run(scenario)


def test_health_and_version(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            assert (await node.call("v1", "Health")).status == "ok"
            response = await node.call("v1", "Version")
            assert (response.version, response.git_sha) == ("1.2.3", "abc")
            node.consensus.follow(None)
            error = await node.expect_error("v1", "Health")
            assert error.code is Code.UNAVAILABLE

    run(scenario)


async def is_accepted(node, txn_id):
    try:
        await write(node, txn_id, "k", {"x": "y" * 50})
    except CallError as error:
        if error.code is not Code.RESOURCE_EXHAUSTED:
            raise
        return False
    return True


def test_expired_transactions_are_swept(tmp_path, monkeypatch):
    monkeypatch.setattr("statehouse_server.rpc.server.SWEEP_INTERVAL_S", 0.01)
    monkeypatch.setattr(limits, "STAGED_BYTES_MAX", 200)

    async def scenario():
        async with serving(tmp_path) as node:
            abandoned = await begin(node, timeout_ms=1000)
            await write(node, abandoned, "k", {"x": "y" * 50})
            txn_id = await begin(node)
            async with asyncio.timeout(TIMEOUT_S):
                while not await is_accepted(node, txn_id):
                    await asyncio.sleep(0.01)

    run(scenario)


def test_large_events_awaiting_conversion_do_not_block_other_reads(tmp_path, monkeypatch):
    may_convert, convert, conversions = threading.Event(), gateway._event, []
    real_converted = gateway.V1Gateway._converted

    async def spy(*arguments):
        conversions.append(1)
        return await real_converted(*arguments)

    def convert_later(event):
        assert may_convert.wait(100)
        return convert(event)

    monkeypatch.setattr(leader_route, "_GIVE_UP_S", 100)
    monkeypatch.setattr(gateway, "_event", convert_later)
    monkeypatch.setattr(gateway.V1Gateway, "_converted", spy)

    async def scenario():
        async with serving(tmp_path) as node:
            large_value = '{"text":"%s"}' % ("x" * 1_000_000)
            await node.commit(*[("a", key, large_value) for key in "ijk"])
            # Together they would exceed the memory budget for unread responses.
            calls = [node.call("v1", "Replay", timeout=100, **AGENT) for _ in range(13)]
            replays = [asyncio.ensure_future(call) for call in calls]
            try:
                while len(conversions) < len(replays):
                    await asyncio.sleep(0.01)
                (page,) = await node.call("state", "ListKeys", **AGENT)
                assert list(page.keys) == ["i", "j", "k"]
            finally:
                may_convert.set()
            assert [len(events) for events in await asyncio.gather(*replays)] == [1] * 13

    run(scenario)
