"""What somebody has to mend is in the log, and not again with every status."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from tests.helpers.served_node import run, serving


@pytest.fixture
def logged(tmp_path, caplog):
    """The warnings of a node after its consensus, or what it knows, was changed."""

    def logged(change):
        async def scenario():
            async with serving(tmp_path) as served:
                with caplog.at_level("WARNING", logger="statehouse_server.node"):
                    for term in (2, 3):
                        change(served)
                        served.consensus.set_status(term=term)
                        await asyncio.sleep(0)

        run(scenario)
        return [(record.message, record.fields) for record in caplog.records]

    return logged


def test_a_node_that_listens_elsewhere_than_its_cluster_says_is_told_so(logged):
    def move(served):
        served.consensus.me = replace(served.consensus.me, client_address="127.0.0.1:9")

    ((message, facts),) = logged(move)
    assert (message, facts["known"]) == ("Advertised client address is out of date", "127.0.0.1:9")


def test_who_gives_peers_to_a_node_that_takes_none_is_told_so(logged):
    def give_peers(served):
        noted = served.node._faults
        noted._settings = replace(noted._settings, peer_listen="127.0.0.1:9")
        served.consensus.me = replace(served.consensus.me, peer_address="")

    ((message, _),) = logged(give_peers)
    assert "Cannot add members" in message


def test_a_leader_names_full_disks_and_wrong_clocks(logged):
    def spoil(served):
        served.consensus.set_full_disks("n1")
        served.consensus.clocks_ahead = {"n2": -3600.0, "n3": 0.1}

    disks, clocks = logged(spoil)
    assert disks[0] == "Low disk space on n1"
    assert clocks[1] == {"n2": "-3600 s"}
