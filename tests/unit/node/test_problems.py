"""Problems that need an operator are logged, with rate limiting."""

import asyncio
from dataclasses import replace

import pytest

from tests.helpers.served_node import run, serving


@pytest.fixture
def logged(tmp_path, caplog):
    """Return the warnings that a node logs after a change to its consensus or settings."""

    def logged(change):
        async def scenario():
            async with serving(tmp_path) as served:
                with caplog.at_level("WARNING", logger="statehouse.node"):
                    for term in (2, 3):
                        change(served)
                        served.consensus.set_status(term=term)
                        await asyncio.sleep(0)

        run(scenario)
        return [(record.message, record.fields) for record in caplog.records]

    return logged


def test_outdated_advertised_address_is_logged(logged):
    def move(served):
        served.consensus.me = replace(served.consensus.me, client_address="127.0.0.1:9")

    ((message, fields),) = logged(move)
    assert (message, fields["known"]) == ("Advertised client address is out of date", "127.0.0.1:9")


def test_ineffective_peer_settings_are_logged(logged):
    def set_peer_listen(served):
        monitor = served.node._problems
        monitor._settings = replace(monitor._settings, peer_listen="127.0.0.1:9")
        served.consensus.me = replace(served.consensus.me, peer_address="")

    ((message, _),) = logged(set_peer_listen)
    assert "Cannot add members" in message


def test_leader_logs_full_disks_and_clock_skew(logged):
    def inject_faults(served):
        served.consensus.set_full_disks("n1")
        served.consensus.clocks_ahead = {"n2": -3600.0, "n3": 0.1}

    disks, clocks = logged(inject_faults)
    assert disks[0] == "Low disk space on n1"
    assert clocks[1] == {"n2": "-3600 s"}
