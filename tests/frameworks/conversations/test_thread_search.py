"""`find_threads` finds what each integration wrote, and agrees with the framework on its status."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.types import Command, interrupt
from statehouse.conversations import find_threads
from statehouse.conversations._threads.threads import count_threads
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._saver import tagging
from statehouse.models import Grant
from statehouse.models.events import AttributesChange
from statehouse_server.node import clock_jumps, retention

from statehouse import AsyncStatehouse, Statehouse
from tests.fixtures import clients
from tests.frameworks.conversations.thread_search_support import (
    answer,
    config_of,
    graph_of,
    ids,
    run,
    status_of,
)
from tests.helpers import forking
from tests.helpers.daemon import DAEMON
from tests.helpers.embedded import SharedDirectory
from tests.helpers.served_node import serving
from tests.helpers.shell import Shell
from tests.helpers.waiting import TIMEOUT_S

namespace = clients.namespace
client = clients.in_namespace


def ask(state):
    return {"log": [interrupt("approve?")]}


def test_threads_are_found_by_the_metadata_and_tags_of_any_run(client):
    saver, long_id = StatehouseSaver(client), "é" * 900
    run(saver, "a", user_id="ada", status="gold", run_id="r1", tags=["vip"])
    run(saver, long_id, user_id=7, note="n" * 300)
    run(saver, "a", user_id="bob")
    assert ids(client) == ["a", long_id]
    for filters in ({"user_id": "ada"}, {"user_id": "bob", "status": "gold"}, {"run_id": "r1"}):
        assert ids(client, metadata=filters) == ["a"]
    assert ids(client, metadata={"user_id": "7", "note": "n" * 300}) == [long_id]
    assert ids(client, metadata={"run_id": "r2"}) == []
    (thread,) = find_threads(client, tags=["vip"], framework="langgraph")
    assert thread.metadata == {"user_id": ("ada", "bob"), "status": ("gold",)}
    assert (thread.tags, thread.status) == (("vip",), None)
    assert abs(thread.last_activity - datetime.now(UTC)) < timedelta(minutes=10)
    assert all("run_tags" not in row.checkpoint for row in saver.list(None))


def test_a_thread_whose_metadata_overflows_is_never_missed(client):
    saver, many = StatehouseSaver(client), {f"name{number}": number for number in range(40)}
    run(saver, "full", **many, user_id="ada")
    run(saver, "full", ask, tags=["late"], ticket="t1", **dict.fromkeys(many, -1))
    run(saver, "other", user_id="bob")
    assert client.get_attributes("full")["user_id"] == ["ada"]
    for filters in ({"name39": 39}, {"ticket": "t1"}):
        assert ids(client, metadata=filters) == ["full"]
        assert {
            row.config["configurable"]["thread_id"] for row in saver.list(None, filter=filters)
        } == {"full"}
    assert ids(client, tags=["late"], status="waiting") == ["full"]
    assert ids(client, metadata={"user_id": "bob"}) == ["other"]
    assert ids(client, status="failed") == []


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
@pytest.mark.parametrize("is_async", [False, True])
async def test_status_follows_interrupts_failures_and_resumes(client, durability, is_async):
    errors = [KeyError("once")]

    def ask_then_fail_once(state):
        update = ask(state)
        if errors:
            raise errors.pop()
        return update

    async def invoke(argument):
        # Each call has a new saver, as if another process made it.
        graph = graph_of(StatehouseSaver(client), graph_of(None, ask_then_fail_once), answer)
        if is_async:
            await graph.ainvoke(argument, config_of("t"), durability=durability)
        else:
            graph.invoke(argument, config_of("t"), durability=durability)

    await invoke({"log": []})
    assert status_of(client) == "waiting"
    with pytest.raises(KeyError):
        await invoke(Command(resume="yes"))
    assert status_of(client) == "failed"
    await invoke(Command(resume="yes"))
    assert status_of(client) is None
    assert "status" not in client.get_attributes("t")


def test_a_thread_waits_until_all_parallel_interrupts_are_answered_or_its_state_is_updated(client):
    graph, config = graph_of(StatehouseSaver(client), ask, ask), config_of("t")
    first, second = graph.invoke({"log": []}, config)["__interrupt__"]
    graph.invoke(Command(resume={first.id: 1}), config)
    assert status_of(client) == "waiting"
    graph.invoke(Command(resume={second.id: 2}), config)
    assert status_of(client) is None
    graph.invoke({"log": []}, config)
    assert status_of(client) == "waiting"
    graph.update_state(config, {"log": ["manual"]}, as_node="node0")
    assert not graph.get_state(config).interrupts
    assert status_of(client) is None


@pytest.mark.parametrize("is_during_attempt", [False, True])
def test_a_checkpoint_that_commits_after_its_interrupt_keeps_the_status(
    client, monkeypatch, is_during_attempt
):
    saver, checkpoint = StatehouseSaver(client), None
    run(saver, "t", ask)
    parent, checkpoint = saver.get_tuple(config_of("t")).config, empty_checkpoint()
    child = {"configurable": parent["configurable"] | {"checkpoint_id": checkpoint["id"]}}
    stops = [lambda: StatehouseSaver(client).put_writes(child, [("__interrupt__", "again?")], "1")]
    for_checkpoint = tagging.Tagger.for_checkpoint

    async def then_stop(*arguments, **options):
        tag = await for_checkpoint(*arguments, **options)
        if stops:
            stops.pop()()
        return tag

    if not is_during_attempt:
        stops.pop()()
    monkeypatch.setattr(tagging.Tagger, "for_checkpoint", then_stop)
    saver.put(parent, checkpoint, {"source": "loop"}, {})
    assert status_of(client) == "waiting"


def test_quick_steps_do_not_rewrite_the_attributes(client, monkeypatch):
    monkeypatch.setattr(tagging, "SORT_KEY_LAG_US_MAX", 10**10)
    saver = StatehouseSaver(client)
    run(saver, "t", user_id="ada")  # The input of a thread's first run may set them too.
    earlier_count = len(list(client.replay("t")))
    for _ in range(3):
        run(saver, "t", user_id="ada")
    events = list(client.replay("t"))[earlier_count:]
    operations = [item for event in events for item in event.operations]
    assert sum(isinstance(item.system_change, AttributesChange) for item in operations) == 3


def test_copies_are_listed_and_deleted_threads_are_not(client):
    saver = StatehouseSaver(client)
    run(saver, "t", ask, user_id="ada")
    saver.copy_thread("t", "copy")
    assert set(ids(client, metadata={"user_id": "ada"}, status="waiting")) == {"t", "copy"}
    graph_of(saver, ask).invoke(Command(resume=1), config_of("copy"))
    assert ids(client, status="waiting") == ["t"]
    client.put("copy", "own key", 1)
    saver.delete_thread("t")
    assert ids(client) == ["copy"]
    saver.delete_thread("copy")
    assert ids(client) == []
    run(saver, "t", user_id="bob")
    assert ids(client, metadata={"user_id": "ada"}) == []


def test_deleting_a_run_restores_the_earlier_status_and_metadata(client):
    saver = StatehouseSaver(client)
    run(saver, "t", ask, user_id="ada", run_id="first")
    run(saver, "t", user_id="bob", run_id="second")
    saver.delete_for_runs(["second"])
    assert (status_of(client), ids(client, metadata={"user_id": "bob"})) == ("waiting", [])
    saver.delete_for_runs(["first"])
    assert ids(client) == []


def test_pruned_thread_keeps_its_users(client):
    saver = StatehouseSaver(client)
    run(saver, "t", user_id="cy")
    client.set_attributes("t", {"user_id": []})
    for metadata in ({"user_id": "ada"}, {"user_id": "bob"}, {}):
        run(saver, "t", **metadata)
    saver.prune(["t"])
    client.set_attributes("t", {"review": "done"})
    (thread,) = find_threads(client)
    assert thread.metadata == {"user_id": ("ada", "bob"), "review": ("done",)}
    assert len(list(saver.list(None))) == 1
    (history,) = client.tooling.attribute_history({"user_id": "cy"})
    assert sorted(history.values["user_id"]) == ["ada", "bob", "cy"]


def test_erasing_deletes_leave_no_metadata_in_history(client):
    saver = StatehouseSaver(client, erase_on_delete=True)
    run(saver, "t", ticket="secret")
    run(saver, "t", user_id="ada")
    client.put("t", "own key", 1)
    saver.copy_thread("t", "copy")
    run(saver, "copy")
    saver.delete_thread("t")
    saver.delete_thread("copy")
    assert "secret" not in str([event.to_dict() for event in client.replay()])
    assert ids(client, metadata={"user_id": "ada"}) == []
    assert client.get("t", "own key") == 1


def test_a_limited_user_writes_and_finds_only_their_own_threads(secure_cluster):
    secure_cluster.create_user("finder", Grant.on("finding/ada-*", "read", "write"))
    with (
        secure_cluster.client(namespace="finding") as admin,
        secure_cluster.client("finder", namespace="finding") as ada,
    ):
        run(StatehouseSaver(ada), "ada-1", ask, plan="gold")
        run(StatehouseSaver(admin), "bob-1", ask, plan="gold")
        assert ids(ada, metadata={"plan": "gold"}, status="waiting", limit=1) == ["ada-1"]
        assert [agent.agent_id for agent in ada.tooling.attribute_history({"plan": "gold"})] == [
            "ada-1"
        ]
        assert ada.tooling.attribute_history(agent_id="bob-1") == []
        assert (count_threads(ada, limit=9), count_threads(admin, limit=9)) == (1, 2)
        (row,) = StatehouseSaver(ada).list(None, filter={"plan": "gold"}, limit=1)
        assert row.config["configurable"]["thread_id"] == "ada-1"
        graph_of(StatehouseSaver(ada), ask).invoke(Command(resume=1), config_of("ada-1"))
        assert ids(admin, status="waiting") == ["bob-1"]


async def test_retention_keeps_the_metadata_and_status(tmp_path, monkeypatch):
    monkeypatch.setattr(retention, "_POLL_S", 0.01)
    monkeypatch.setattr(clock_jumps, "_DISTRUST_US", 0)
    ahead_us = 0
    async with (
        serving(tmp_path, now_us=lambda: time.time_ns() // 1000 + ahead_us) as node,
        AsyncStatehouse(node.address) as client,
        asyncio.timeout(TIMEOUT_S),
    ):
        await client.retention.set(versions=1)
        for user in ("ada", "bob"):
            graph = graph_of(StatehouseSaver(client), ask)
            await graph.ainvoke({"log": []}, config_of("t", user_id=user))
        ahead_us = 2 * 24 * 3600 * 10**6
        await client.put("other", "key", 1)
        while (await client.retention.preview(versions=1)).versions:
            await asyncio.sleep(0.02)
        assert len(await find_threads(client, metadata={"user_id": "ada"}, status="waiting")) == 1


@pytest.mark.slow
def test_a_restored_backup_has_the_status_of_its_point(tmp_path):
    directory, backup, restored = (tmp_path / name for name in ("data", "backup", "restored"))
    with Statehouse(directory) as client:
        saver = StatehouseSaver(client)
        run(saver, "t", ask, user_id="ada")
        at = client.head().commit_ts
        graph_of(saver, ask).invoke(Command(resume=1), config_of("t"))
        run(saver, "later", user_id="ada")
        Shell(SharedDirectory(directory)).output("backup", str(backup))
    restore = [*DAEMON, "restore", backup, "--no-erasures", "--data", restored, "--at", str(at)]
    forking.run(restore, check=True, capture_output=True)
    with Statehouse(restored) as client:
        assert (ids(client, metadata={"user_id": "ada"}), status_of(client)) == (["t"], "waiting")
