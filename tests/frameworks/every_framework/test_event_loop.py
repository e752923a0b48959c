"""Settings are resolved once, and files and processes are handled outside the event loop.

The fixture in conftest.py fails these tests, like all others, if a call blocks the loop.
"""

import os
import signal

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.models import Grant

from statehouse import AsyncStatehouse
from tests.helpers.embedded import is_open, node_pid
from tests.helpers.secure_cluster import SecureCluster

THREAD = {"configurable": {"thread_id": "t"}}
QUESTION = {"messages": ["question"]}


def chat(saver):
    graph = StateGraph(MessagesState).add_node("answer", lambda _: {"messages": [("ai", "ok")]})
    return graph.add_edge(START, "answer").compile(checkpointer=saver)


@pytest.mark.parametrize("url", ["./data", None])
async def test_relative_paths_keep_their_meaning_across_a_node_restart(url, tmp_path, monkeypatch):
    (workspace := tmp_path / "workspace").mkdir()
    monkeypatch.setenv("STATEHOUSE_URL", "./data")
    monkeypatch.chdir(tmp_path)
    async with StatehouseSaver(url, head_file="head.json") as saver:
        monkeypatch.chdir(workspace)
        app = chat(saver)
        await app.ainvoke(QUESTION, THREAD)
        os.kill(node_pid(tmp_path / "data"), signal.SIGKILL)
        await app.ainvoke(QUESTION, THREAD)
        assert len(app.invoke(QUESTION, THREAD)["messages"]) == 6
    assert not is_open(tmp_path / "data")
    assert (tmp_path / "head.json").exists()
    assert not list(workspace.iterdir())


async def test_a_credentials_file_is_reloaded(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as admin:
        old_token = cluster.create_user("bot", Grant.on("default/t", "read", "write"))
        url = cluster.nodes[0].client_address
        async with StatehouseSaver(url, credentials="certs/bot.toml") as saver:
            monkeypatch.chdir("certs")
            await chat(saver).ainvoke(QUESTION, THREAD)
            renewed = admin.auth.export_credentials(admin.auth.create_token("bot"))
            (tmp_path / "certs/bot.toml").write_text(renewed)
            admin.auth.revoke_token(old_token.split("_")[1])
            cluster.wait_for_all_nodes(admin)
            assert len((await chat(saver).ainvoke(QUESTION, THREAD))["messages"]) == 4


async def test_a_blocking_call_is_detected(url, monkeypatch, blocking_stacks):
    client = AsyncStatehouse(url)
    monkeypatch.setattr(client._session.search_cache, "clear", os.getcwd)
    await client.close()
    assert blocking_stacks.pop().startswith("os.getcwd")
