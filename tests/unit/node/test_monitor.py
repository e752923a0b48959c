import asyncio
import dataclasses
import re

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.node.monitor import Monitor
from statehouse_server.node.monitoring.http import HttpServer
from statehouse_server.node.monitoring.metrics import METRICS, disk_usage
from statehouse_server.status import Phase

from tests.helpers.served_node import rule, run, serving

CALLS = re.compile(r'statehouse_requests_total\{code="(.+)",method="(.+)"\}')
"""Matches a request counter, and captures its status code and method."""
SAMPLE_PATTERN = re.compile(r'([a-z_]+)(\{(?:[a-z_]+="(?:[^"\\\n]|\\.)*",?)+\})? [-+.e0-9]+')


def monitor_of(served_node, build=("1.2.3", "abc")):
    monitor = Monitor(
        HttpServer(),
        served_node.node,
        served_node.files,
        disk_reserve_bytes=7,
        build=build,
        now_us=lambda: 5_000_000,
    )
    monitor._disk = disk_usage(served_node.files.directory)
    return monitor


def samples(monitor):
    """Each sample's value, by its name and labels."""
    lines = monitor._metrics().text.splitlines()
    pairs = [line.rsplit(" ", 1) for line in lines if not line.startswith("#")]
    assert all(SAMPLE_PATTERN.fullmatch(" ".join(pair)) for pair in pairs)
    return {name: float(number) for name, number in pairs}


def test_commits_are_counted_by_outcome(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served:
            monitor = monitor_of(served)
            await served.commit(("agent", "key", "1"))
            await served.commit(("agent", "key", "2"))
            served.consensus.drop_responses = 1
            assert (await commit_error(served)).reason == "REASON_OUTCOME_UNKNOWN"
            served.consensus.set_full_disks("n1", "n2")
            assert (await commit_error(served)).reason == "REASON_STORAGE_FULL"
            metrics = samples(monitor)
            assert metrics['statehouse_commits_total{outcome="committed"}'] == 2
            assert metrics['statehouse_commits_total{outcome="outcome_unknown"}'] == 1
            assert metrics['statehouse_commits_total{outcome="storage_full"}'] == 1
            assert metrics["statehouse_commit_duration_seconds_count"] == 3
            assert metrics["statehouse_apply_duration_seconds_count"] == 3
            assert metrics["statehouse_commits_in_flight"] == 0
            assert metrics["statehouse_commit_ts"] == 3

    async def commit_error(served):
        return await served.expect_error(
            "state",
            "Commit",
            op_id={"client_id": b"client-of-a-test", "sequence": 9},
            operations=[{"namespace": "ns", "agent_id": "agent", "key": "k"}],
        )

    run(scenario)


def test_linearizable_read_records_the_barrier_latency(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            monitor = monitor_of(served_node)
            name = "statehouse_read_barrier_duration_seconds_count"
            await served_node.call("state", "Get", namespace="ns", agent_id="agent", key="key")
            assert samples(monitor)[name] == 1
            served_node.consensus.confirms_reads = False
            await served_node.expect_error(
                "state", "Get", namespace="ns", agent_id="agent", key="key"
            )
            assert samples(monitor)[name] == 1

    run(scenario)


def test_calls_are_counted_by_method_and_code_on_every_path(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            monitor = monitor_of(served_node)
            await served_node.commit(("agent", "key", "1"))
            exchange = served_node.channel.stream_stream("/statehouse.v2.StateService/Exchange")()
            key = {"namespace": "ns", "agent_id": "agent", "key": "key"}
            for call in ({"get": key}, {"get": {**key, "key": ""}}, {}):
                message = state_pb2.ExchangeRequest(calls=[{"id": 1, **call}])
                await exchange.write(message.SerializeToString())
                await exchange.read()
            await exchange.done_writing()
            await served_node.expect_error(
                "history", "Resolve", namespace="ns", at={"commit_ts": 99}
            )
            # A call is counted after its last message was sent.
            final_calls = {"StateService/Exchange OK", "HistoryService/Resolve OUT_OF_RANGE"}
            while not final_calls <= calls_of(samples(monitor)).keys():
                await asyncio.sleep(0.01)
            metrics = samples(monitor)
            assert calls_of(metrics) == {
                "StateService/Commit OK": 1,
                "StateService/Get OK": 1,
                "StateService/Get INVALID_ARGUMENT": 1,
                "StateService/Exchange INVALID_ARGUMENT": 1,
                "StateService/Exchange OK": 1,
                "HistoryService/Resolve OUT_OF_RANGE": 1,
            }
            duration = "statehouse_request_duration_seconds"
            assert metrics[duration + '_bucket{le="+Inf",method="StateService/Get"}'] == 2
            assert metrics[duration + '_count{method="StateService/Get"}'] == 2
            assert (
                metrics['statehouse_requests_total{code="INTERNAL",method="StateService/Get"}'] == 0
            )

    run(scenario)


def calls_of(metrics):
    """The non-zero call counts, by method and code."""
    results = [(CALLS.fullmatch(name), number) for name, number in metrics.items()]
    return {f"{match[2]} {match[1]}": number for match, number in results if match and number}


def test_history_confirmed_age(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            monitor, name = monitor_of(served_node), "statehouse_history_confirmed_age_seconds"
            assert name not in samples(monitor)
            served_node.node.counts.confirm_history()
            assert 0 <= samples(monitor)[name] < 60
            served_node.node.phase = Phase.REMOVED
            assert name not in samples(monitor)

    run(scenario)


def test_follower_omits_leader_only_metrics(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            monitor = monitor_of(served_node)
            leader_metrics = samples(monitor)
            assert leader_metrics["statehouse_is_leader"] == 1
            assert (
                leader_metrics["statehouse_voters"]
                == leader_metrics["statehouse_voters_connected"]
                == 2
            )
            assert 'statehouse_peer_behind_entries{peer="n2"}' in leader_metrics
            served_node.consensus.follow(served_node.consensus.other)
            follower_metrics = samples(monitor)
            assert follower_metrics["statehouse_is_leader"] == 0
            assert follower_metrics["statehouse_has_leader"] == 1
            assert "statehouse_voters" not in follower_metrics
            assert not [name for name in follower_metrics if "peer_behind" in name]

    run(scenario)


def test_scrape_has_every_metric_and_no_user_data(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            await served_node.commit(("secret-agent", "secret-key", '"secret-value"'))
            await served_node.commit(rule("secret-agent", versions=1))
            served_node.node._retention._note_last_pass()
            served_node.node.counts.confirm_history()
            text = monitor_of(served_node)._metrics().text
            # This node has no certificate.
            names = [metric.name for metric in METRICS if "_certificate_" not in metric.name]
            assert re.findall(r"^# HELP (\S+)", text, re.M) == names
            assert "secret" not in text

    run(scenario)


def test_label_values_are_escaped(tmp_path):
    async def scenario():
        async with serving(tmp_path) as served_node:
            metrics = samples(monitor_of(served_node, ('1"} 5\n\\', "abc")))
            assert 'statehouse_build_info{git_sha="abc",version="1\\"} 5\\n\\\\"}' in metrics

    run(scenario)


@pytest.mark.parametrize(
    ("phase", "leader", "text"),
    [
        (Phase.SERVING, "me", "ready\n"),
        (Phase.SERVING, None, "not ready: serving, no leader is known\n"),
        (Phase.DRAINING, "me", "not ready: draining\n"),
        (Phase.JOINING, None, "not ready: joining, no leader is known\n"),
    ],
)
def test_node_is_ready_while_it_can_serve_or_redirect(tmp_path, phase, leader, text):
    async def scenario():
        async with serving(tmp_path) as served_node:
            served_node.node.phase = phase
            known_leader = leader and getattr(served_node.consensus, leader)
            status = dataclasses.replace(served_node.consensus.status(), leader=known_leader)
            served_node.consensus._status = status
            page = monitor_of(served_node)._readyz()
            assert (page.text, page.status) == (text, 200 if text == "ready\n" else 503)

    run(scenario)


def test_debug_level_logs_each_call_without_its_data(tmp_path, caplog):
    async def scenario():
        async with serving(tmp_path) as served_node:
            names = {"namespace": "ns", "agent_id": "secret-agent", "key": "secret-key"}
            await served_node.call("state", "Get", **names)
            assert "Call completed" not in caplog.messages
            with caplog.at_level("DEBUG", logger="statehouse"):
                await served_node.call("state", "Get", **names)

    run(scenario)
    (fields,) = [record.fields for record in caplog.records if record.message == "Call completed"]
    assert fields.pop("duration_ms") >= 0
    assert fields == {"method": "StateService/Get", "code": "OK", "user": ""}
