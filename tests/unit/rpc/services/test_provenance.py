"""What a node accepts as provenance, and how far one call scans for readers."""

from dataclasses import replace

import pytest
from statehouse_server.core import limits
from statehouse_server.core.feature_levels import PROVENANCE_LEVEL

from statehouse import AsyncStatehouse
from tests.helpers.served_node import CallError, run, serving

KEY = {"namespace": "ns", "agent_id": "a", "key": "k"}
SEEN = {**KEY, "version": 1, "read_at": 1}


def test_the_client_continues_a_long_scan_and_reports_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "IMPACT_COMMITS_MAX", 3)

    async def scenario():
        async with serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            await node.commit(("a", "k", b"1"))
            for number in range(7):
                await node.commit(("b", "k", b"1"), observations=[SEEN] if number % 6 == 0 else [])
            reports = []
            impact = await client.impact(
                "a", "k", namespace="ns", progress=lambda *report: reports.append(report)
            )
            assert [reader.commit_ts for reader in impact.readers] == [2, 8]
            assert reports == [(3, 7), (6, 7), (7, 7)]

    run(scenario)


def test_during_an_upgrade_a_transaction_commits_without_its_provenance(tmp_path):
    async def scenario():
        async with serving(tmp_path) as node:
            await node.commit(("a", "k", b"1"))
            consensus, proposed = node.consensus, []
            consensus._status = replace(consensus._status, level=PROVENANCE_LEVEL - 1)
            group = consensus.machine.group
            consensus.machine.group = lambda *entry: proposed.append(entry) or group(*entry)
            response = await node.commit(("b", "k", b"1"), observations=[SEEN | {"key": "input"}])
            assert response.commit_ts == 2
            (((command,), _),) = proposed
            assert b"input" not in command

    run(scenario)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"observations": [SEEN | {"key": "\0label"}]}, "INVALID_ARGUMENT"),
        ({"observations": [SEEN | {"read_at": 2**64 - 1}]}, "INVALID_ARGUMENT"),
        ({"links": [{"namespace": "ns", "agent_id": "a"}]}, "INVALID_ARGUMENT"),
        ({"observations": [SEEN] * 1025}, "TOO_LARGE"),
        ({"observations": [SEEN | {"key": "k" * 1000}] * 300}, "TOO_LARGE"),
    ],
)
def test_invalid_provenance_is_rejected(tmp_path, fields, reason):
    async def scenario():
        async with serving(tmp_path) as node:
            with pytest.raises(CallError) as raised:
                await node.commit(("b", "k", b"1"), **fields)
            assert raised.value.reason.endswith(reason)

    run(scenario)
