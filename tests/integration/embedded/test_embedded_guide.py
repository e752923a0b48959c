"""docs/embedded.md works as written, and history survives the move to a server and a cluster."""

import os
import signal
from pathlib import Path

import pytest
from statehouse.errors import DataDirectoryError
from statehouse.models import Head

from statehouse import Statehouse
from tests.helpers import markdown
from tests.helpers.embedded import is_open, node_pid
from tests.helpers.machines import Machines
from tests.helpers.waiting import eventually

pytestmark = pytest.mark.slow

PAGE = Path(__file__).resolve().parents[3] / "docs/embedded.md"


def history(url):
    """Every event with its hash, and the head of the hash chain."""
    with Statehouse(url) as client:
        events = list(client.replay("scout", with_proof=True))
        return events, client.cluster.status().chain_head


def test_guide(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    directory, machines = tmp_path / "agent-data", Machines(tmp_path)
    (tmp_path / "pids").touch()
    *embedded, server, cluster = markdown.snippets(PAGE.name, PAGE.read_text("utf-8"))

    def run(*snippets):
        options = {"environment": machines.environment, "replacements": machines.replacements}
        markdown.run(list(snippets), directory=tmp_path, **options)

    try:
        run(*embedded)
        (first,), _ = history(directory)
        run(server)
        address = machines.nodes[0].client_address
        events, head = history(address)
        assert events[0] == first
        assert history(directory) == (events, head)
        assert [node_pid(directory)] == machines.pids()
        os.kill(node_pid(directory), signal.SIGTERM)
        eventually(lambda: not is_open(directory))

        run(cluster)
        machines.kill(node_pid(directory))
        with Statehouse(machines.nodes[1].client_address, timeout=60) as client:
            assert client.get("scout", "runs", verified=Head(events[-1].commit_ts, head)) == 3
            assert list(client.replay("scout", with_proof=True))[:2] == events
        with pytest.raises(DataDirectoryError, match="a member of a cluster"):
            history(directory)
    finally:
        machines.kill(*machines.pids())
