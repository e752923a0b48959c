"""Release 0.17.0 compared values by other rules. No pair of client and node mixes the two."""

import json
import subprocess
import sys
from contextlib import ExitStack

import pytest
from statehouse.errors import ProtocolError
from statehouse.testing import LocalCluster

from scripts.bench import checkout
from tests.frameworks.releases import selecting_client
from tests.helpers.environment import environment_with

pytestmark = pytest.mark.slow

COMMIT = "4ba68dff4"


@pytest.fixture(scope="module")
def old_environment(tmp_path_factory):
    try:
        directory = checkout.export(COMMIT, tmp_path_factory.mktemp("release") / "checkout")
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(f"needs Git and the commit {COMMIT}, which a shallow clone lacks")
    return checkout.environment(directory)


@pytest.fixture(scope="module")
def old_node(old_environment):
    with ExitStack() as stack:
        with environment_with(old_environment):
            cluster = stack.enter_context(LocalCluster(nodes=1))
        yield cluster


def test_an_old_client_gets_the_same_rows_from_a_new_node(old_environment, old_node, url):
    def results(url):
        command = [sys.executable, "-P", selecting_client.__file__, url]
        return json.loads(subprocess.check_output(command, env=old_environment))

    expected = results(old_node.endpoints)
    assert ":12" in expected[repr({"x": {"$lt": 50}})][0], 'only 0.17.0 takes "heavy" for 0'
    assert results(url) == expected


def test_a_new_client_refuses_only_what_an_old_node_would_judge_otherwise(old_node):
    with old_node.client(namespace="new") as client:
        client.put("claim/1", "claim", {"status": "open", "amount": 7})
        for options in ({"order_by": "amount"}, {"where": {"amount": {"$lt": "4"}}}):
            with pytest.raises(ProtocolError, match="upgrade all nodes"):
                client.query("claim/", **options)
        with pytest.raises(ProtocolError, match="upgrade all nodes"):
            client.count("claim/", where={"status": {"$ne": "paid"}})
        assert client.count("claim/", where={"status": "open"}) == 1
        assert len(client.search("claim/1", "open")) == 1
