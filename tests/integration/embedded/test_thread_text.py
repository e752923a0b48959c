"""The extracted text of threads in an embedded directory, and after a restore."""

import subprocess
import sys

import pytest
from statehouse._client.session import resumption
from statehouse.conversations._decoding.tagging import tag_thread
from statehouse.errors import DeadlineExceededError
from statehouse.integrations.chat import Chat
from statehouse.testing import LocalCluster
from statehouse.testing.processes import DAEMON
from statehouse_server.rpc.backpressure import streaming
from statehouse_server.storage.frameworks.thread_text.extraction import Extraction

from statehouse import AsyncStatehouse, Statehouse
from tests.helpers import served_node
from tests.helpers.embedded import is_open
from tests.helpers.markers import random_letters
from tests.helpers.serving import serving
from tests.helpers.shell import Shell
from tests.helpers.waiting import eventually
from tests.oracle.combined_checks import texts_in_files


def say(client, text):
    Chat("ada", client).append({"role": "user", "content": text.upper()})


def test_short_commands_extract_and_erase_the_text_of_a_directory(tmp_path):
    secret = random_letters()
    with Statehouse(str(tmp_path), timeout=60) as client:
        say(client, secret)
    eventually(lambda: not is_open(tmp_path))
    assert texts_in_files(tmp_path, {secret})
    with Statehouse(str(tmp_path), timeout=60) as client:
        assert client.erase("chat/ada", everything=True, timeout=60).waiting == ()
        assert not texts_in_files(tmp_path, {secret})


def test_a_restore_to_an_earlier_point_has_no_later_text(tmp_path):
    earlier, later, backup = random_letters(), random_letters(), str(tmp_path / "backup")
    with LocalCluster(tmp_path / "old", nodes=1) as cluster, cluster.client() as client:
        say(client, earlier)
        point = client.head().commit_ts
        say(client, later)
        assert any(page.agents for page in client.tooling.find_agents_with_text(later))
        # The background extraction may have taken over the saving from the search.
        eventually(lambda: texts_in_files(cluster.directory, {later}))
        assert Shell(cluster)("backup", backup).returncode == 0

    node = LocalCluster(tmp_path / "new", nodes=1).node(1)
    options = ["--no-erasures", "--at", str(point), "--name", "n1", "--data", node.data]
    options += ["--listen", node.client_address, "--peer-listen", node.peer_address]
    subprocess.run([sys.executable, *DAEMON[2:4], "restore", backup, *options], check=True)
    with serving(node) as client:
        assert not any(page.agents for page in client.tooling.find_agents_with_text(later))
        assert eventually(lambda: texts_in_files(node.data, {earlier, later})) == {earlier}


def test_a_search_that_cannot_get_through_a_thread_names_it(tmp_path, monkeypatch):
    def endless(_extraction):
        while True:
            yield None

    async def scenario():
        async with served_node.serving(tmp_path) as node, AsyncStatehouse(node.address) as client:
            async with client.begin_transaction() as tx:
                tag_thread(tx, "report", "own")
            for pages in (
                client.tooling.find_agents_with_text("parcel"),
                client.find_text("parcel", history=True, thread_text=True),
            ):
                with pytest.raises(DeadlineExceededError, match="search in 'report' made no"):
                    async for _ in pages:
                        pass

    monkeypatch.setattr(Extraction, "lines", endless)
    monkeypatch.setattr(streaming, "KEEPALIVE_INTERVAL_S", 0.01)
    monkeypatch.setattr("statehouse._client.session.streams.STREAM_S_MAX", 0.5)
    monkeypatch.setattr(resumption, "TIME_FACTORS", (1, 4))
    # The client keeps its long timeout for all else, which a busy machine needs.
    monkeypatch.setattr(
        "statehouse._client.session.streams.Stalls",
        lambda position, _, now_s: resumption.Stalls(position, 0, now_s),
    )
    served_node.run(scenario)
