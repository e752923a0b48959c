"""Validation of provenance fields, and the scan limit of `impact`."""

import time
from types import SimpleNamespace

import pytest
from statehouse.errors import TrimmedError
from statehouse_server.core import limits

from statehouse import AsyncStatehouse, conversations
from tests.helpers.served_node import CallError, run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
OBSERVATION = {**KEY, "version": 1, "read_at": 1}


def test_the_client_continues_a_long_scan_and_reports_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "IMPACT_COMMITS_MAX", 3)

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            await node.commit(("a", "k", b"1"))
            for number in range(7):
                await node.commit(
                    ("b", "k", b"1"), observations=[OBSERVATION] if number % 6 == 0 else []
                )
            reports = []
            impact = await conversations.impact(
                client.with_options(namespace="ns"),
                "a",
                "k",
                progress=lambda *report: reports.append(report),
            )
            assert [reader.commit_ts for reader in impact.readers] == [2, 8]
            assert reports == [(3, 7), (6, 7), (7, 7)]

    run(scenario)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"observations": [OBSERVATION | {"key": "\0label"}]}, "INVALID_ARGUMENT"),
        ({"observations": [OBSERVATION | {"read_at": 2**64 - 1}]}, "INVALID_ARGUMENT"),
        ({"links": [{"namespace": "ns", "agent_id": "a"}]}, "INVALID_ARGUMENT"),
        ({"observations": [OBSERVATION] * 1025}, "TOO_LARGE"),
        ({"observations": [OBSERVATION | {"key": "k" * 1000}] * 300}, "TOO_LARGE"),
    ],
)
def test_invalid_provenance_is_rejected(tmp_path, fields, reason):
    async def scenario():
        async with serving(tmp_path) as node:
            with pytest.raises(CallError) as raised:
                await node.commit(("b", "k", b"1"), **fields)
            assert raised.value.reason.endswith(reason)

    run(scenario)


def test_an_attach_is_not_mistaken_for_a_trimmed_write(tmp_path):
    clock = SimpleNamespace(now_us=time.time_ns() // 1000)

    async def scenario():
        async with (
            serving(tmp_path, lambda: clock.now_us) as node,
            AsyncStatehouse(node.address, namespace="ns") as client,
        ):
            await client.retention.set(agents="a", versions=1)
            for is_attach in (False, False, True):
                if is_attach:
                    await client.tooling.attach(
                        "a", [(await client.get_state("a", "k"), b"vector")]
                    )
                else:
                    await client.put("a", "k", 1)
                async with client.begin_transaction() as tx:
                    tx.observe("a", record := await client.get_state("a", "k"))
                    tx.put(f"reader-{record.version}", "k", 1)
            clock.now_us += 2 * 3600 * 10**6
            await client.put("other", "k", 1)
            for _ in range(3):
                await node.trim_step()
            for version in (1, 3):
                impact = await conversations.impact(client, "a", "k", version)
                assert [reader.agent_id for reader in impact.readers] == [f"reader-{version}"]
                assert impact.trimmed
                with pytest.raises(TrimmedError):
                    await conversations.written_by(client, "a", "k", version)

    run(scenario)
