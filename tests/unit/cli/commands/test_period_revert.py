"""`memory revert --since --until`, against what the application itself wrote."""

import json
import random
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import click
import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse._toolkit import batching
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.memories.committing import RepairRun

from tests.helpers.embeddings import DIMS, bag_of_words
from tests.helpers.shifted_cluster import ShiftedCluster
from tests.helpers.waiting import eventually

AGENT, FOLDER = "store/m", ("m",)


@pytest.fixture
def store(client):
    return StatehouseStore(client, index={"embed": bag_of_words, "dims": DIMS, "fields": ["text"]})


def write(store, folder=FOLDER, **texts):
    for key, text in texts.items():
        store.put(folder, key, None if text is None else {"text": text})


def texts_in(store):
    return {item.key: item.value["text"] for item in store.search(FOLDER, limit=1000)}


def now(client):
    return client.head().commit_ts


@pytest.fixture
def revert(ctl):
    def revert(since, until, *options):
        period = "--since", since, "--until", until
        result = ctl("memory", "revert", *period, "--undelete", "-o", "json", *options)
        assert result.code == 0, result.err
        return json.loads(result.out)

    return revert


@pytest.fixture
def period(store, client):
    write(store, changed="dog", deleted="tea", rewritten="good", repeated="same")
    since = now(client)
    write(store, changed="bad", deleted=None, created="bad", rewritten="bad", passing="bad")
    write(store, changed="worse", passing=None, repeated="same")
    until = now(client)
    write(store, rewritten="later")
    return since, until


BAD = {"changed": "worse", "created": "bad", "rewritten": "later", "repeated": "same"}
GOOD = {"changed": "dog", "deleted": "tea", "rewritten": "later", "repeated": "same"}


def test_the_preview_writes_nothing_and_lists_deletions_apart(ctl, client, period):
    arguments = "memory", "revert", "--since", period[0], "--until", period[1]
    head = now(client)
    preview = ctl(*arguments, "--undelete", "--dry-run")
    assert "all of the application's writers" in preview.out
    assert [line.split()[0] for line in preview.lines[2:-1] if not line.startswith("    ")] == [
        *("restore:", "m/changed", "delete:", "m/created"),
        *("bring", "m/deleted", "left", "m/rewritten"),
    ]
    assert "a customer may have asked" in preview.out
    assert "--yes" in ctl(*arguments).err
    assert now(client) == head


@pytest.mark.parametrize(
    ("decision", "code"), [((), 1), (("--no-undelete",), 0), (("--undelete",), 0)], ids=str
)
def test_what_was_deleted_comes_back_only_on_request(ctl, store, client, decision, code):
    write(store, deleted="private", anew="private", changed="good")
    since = now(client)
    write(store, deleted=None, anew=None, changed="bad", created="bad")
    write(store, anew="tea", created=None)
    write(store, created="bad")
    period = "--since", since, "--until", now(client)
    for _ in range(2):
        result = ctl("memory", "revert", *period, *decision, "--yes")
        assert (result.code, "pass --undelete" in result.err) == (code, bool(code))
    if decision == ("--undelete",):
        assert texts_in(store) == {"deleted": "private", "anew": "private", "changed": "good"}
    elif decision:
        assert texts_in(store) == {"changed": "good"}
    else:
        assert texts_in(store) == {"anew": "tea", "changed": "good"}
        assert "may have asked for that:\n  m/anew\n  m/deleted\n" in result.err


def test_it_restores_vectors_and_can_be_undone_and_done_again(ctl, revert, store, client, period):
    first = revert(*period, "--yes")["result"]
    assert texts_in(store) == GOOD
    for key in (":changed", ":deleted"):
        original = client.get_state(AGENT, key, version=1).embedding
        assert original is not None
        assert client.get_state(AGENT, key).embedding == original
    head = now(client)
    assert (revert(*period, "--yes")["result"], now(client)) == (first, head)

    assert ctl("memory", "revert", first["id"], "--reason", "r").code == 0
    assert texts_in(store) == BAD
    second = revert(*period, "--yes")["result"]
    assert texts_in(store) == GOOD
    assert ctl("memory", "revert", second["id"], "--reason", "r").code == 0
    assert texts_in(store) == BAD


def test_an_interrupted_revert_finishes_under_one_id(ctl, revert, store, period, monkeypatch):
    commit = RepairRun._commit_batch

    async def commit_and_stop(*arguments):
        await commit(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(batching, "OPERATIONS_MAX", 1)
        patch.setattr(RepairRun, "_commit_batch", commit_and_stop)
        stopped = ctl(
            "memory", "revert", "--since", period[0], "--until", period[1], "--undelete", "--yes"
        )
    assert re.search(f"To finish: .*memory revert --since {period[0]} .*--undelete", stopped.err)
    assert texts_in(store) not in (BAD, GOOD)
    finished = revert(*period, "--yes")
    assert (texts_in(store), finished["plan"]["kept"]) == (GOOD, {"m/rewritten": "written"})
    assert ctl("memory", "revert", finished["result"]["id"], "--reason", "r").code == 0
    assert texts_in(store) == BAD


def test_it_applies_only_what_it_showed(ctl, store, client, period, monkeypatch):
    def meanwhile(*_, **__):
        write(store, created="a customer's")
        client.erase(AGENT, key=":deleted", reason="asked")
        client.erase(AGENT, key=":changed", before=period[0] + 1, reason="asked")

    monkeypatch.setattr(click, "confirm", meanwhile)
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("statehouse.cli.commands.period_revert.sys", terminal)
    result = ctl("memory", "revert", "--since", period[0], "--until", period[1], "--undelete")
    assert (result.code, result.out.count("left alone, as it has changed")) == (1, 3)
    assert texts_in(store) == BAD | {"created": "a customer's"}


def test_what_operators_did_stays(ctl, revert, store, client):
    write(store, edited="good", put="good", deleted="good", overwritten="good", later="good")
    since = now(client)
    write(store, edited="bad", later="bad")
    for name in ("m/edited", "m/overwritten"):
        assert ctl("memory", "edit", name, '{"text": "fixed"}', "--reason", "r").code == 0
    assert ctl("put", AGENT, ":put", '{"text": "fixed"}').code == 0
    assert ctl("delete", AGENT, ":deleted").code == 0
    write(store, overwritten="bad")
    until = now(client)
    assert ctl("memory", "delete", "m/later", "--reason", "r").code == 0
    kept = revert(since, until, "--yes")["plan"]["kept"]
    assert kept == dict.fromkeys(["m/deleted", "m/edited", "m/later", "m/put"], "operator")
    assert texts_in(store) == dict.fromkeys(["edited", "put", "overwritten"], "fixed")


def test_nothing_erased_or_expired_comes_back(revert, store, client):
    write(store, erased="private", anew="private", lasting="good")
    client.put(AGENT, ":session", {"text": "good"}, ttl=3600)
    with client.begin_transaction() as tx:
        for key in (":deleted", ":replaced"):
            tx.put(AGENT, key, {"text": "code"}, ttl=2)
    since = now(client)
    write(store, deleted=None, replaced="bad", session="good", erased=None)
    client.put(AGENT, ":lasting", {"text": "bad"}, ttl=2)
    for key in (":erased", ":anew"):
        client.erase(AGENT, key=key, reason="asked")
    write(store, anew="bad")
    eventually(lambda: client.get(AGENT, ":lasting") is None)
    kept = revert(since, now(client), "--yes")["plan"]["kept"]
    assert kept == {"m/erased": "erased", "m/deleted": "expired", "m/lasting": "expired"}
    assert texts_in(store) == {"session": "good"}
    assert client.tooling.get_ttls(AGENT, [":session"]) == {":session": timedelta(hours=1)}


@pytest.mark.parametrize("scope", [(), ("--folder", "m"), ("--folder", "m/u1")])
def test_nothing_of_a_removed_agent_comes_back(revert, store, client, scope):
    write(store, ("m", "u1"), one="removed", two="removed")
    since = now(client)
    write(store, ("m", "u1"), two="bad")
    client.remove_agent(AGENT)
    write(store, ("m", "u1"), one="bad")
    revert(since, now(client), "--yes", *scope)
    assert texts_in(store) == {}


def test_a_deletion_is_not_undone_in_an_agent_that_was_removed_since(revert, store, client, period):
    client.remove_agent(AGENT)
    revert(*period, "--yes")
    assert texts_in(store) == {}


def test_a_folder_a_label_and_times(ctl, revert, store, client):
    write(store, ("m", "u1"), old="good")
    client.labels.set(AGENT, "deploy")
    write(store, ("m", "u1"), own="bad")
    write(store, ("m", "u10"), other="bad")
    client.put("shop", ":limit", 1)
    revert("deploy", "2999-01-01", "--yes", "--folder", "m/u1")
    assert texts_in(store) == {"old": "good", "other": "bad"}
    revert("2001-01-01", now(client), "--yes")
    assert (texts_in(store), client.get("shop", ":limit")) == ({}, 1)

    for arguments, message in [
        (("--since", "deploy", "--until", 1), "label"),
        (("--since", 2, "--until", 1), "before it begins"),
        (("--since", 1), "both --since and --until"),
        (("--since", 1, "--until", 2, "--folder", ""), "--folder"),
        (("repair-1", "--since", 1), "takes no --since"),
    ]:
        result = ctl("memory", "revert", "--yes", *arguments)
        assert result.code != 0
        assert message in result.err


def test_two_periods_can_be_reverted_from_the_last(revert, store, client):
    points = []
    for text in ("good", "monday", "tuesday"):
        write(store, note=text)
        points.append(now(client))
    revert(*points[1:], "--yes")
    revert(*points[:2], "--yes")
    assert texts_in(store) == {"note": "good"}


@pytest.mark.parametrize("ends_now", [False, True])
def test_a_period_that_was_too_short_can_be_widened(revert, store, client, ends_now):
    write(store, note="good", edited="good", later="good")
    monday = now(client)
    write(store, note="monday", created="monday", later="monday")
    tuesday = now(client)
    write(store, note="tuesday", created="tuesday", later="tuesday", edited="tuesday")
    until = now(client)
    revert(tuesday, until, "--yes")
    until = now(client) if ends_now else until
    write(store, later="a customer's")
    plan = revert(monday, until, "--yes")["plan"]
    assert texts_in(store) == {"note": "good", "edited": "good", "later": "a customer's"}
    assert (plan["kept"], plan["already_reverted"]) == ({"m/later": "written"}, ["m/edited"])


@pytest.mark.parametrize("ends_now", [False, True])
def test_a_shorter_period_brings_no_reverted_value_back(revert, store, client, ends_now):
    points = []
    for text in ("good", "monday", "tuesday"):
        write(store, note=text)
        points.append(now(client))
    revert(points[0], points[2], "--yes")
    revert(points[1], now(client) if ends_now else points[2], "--yes")
    assert texts_in(store) == {"note": "good"}


def test_a_write_between_two_periods_stays(revert, store, client):
    points = []
    for text in ("good", "monday", "a customer's", "friday"):
        write(store, note=text)
        points.append(now(client))
    revert(*points[2:], "--yes")
    assert revert(*points[:2], "--yes")["plan"]["kept"] == {"m/note": "written"}
    assert texts_in(store) == {"note": "a customer's"}


def test_an_open_ended_revert_can_be_done_again_after_its_undo(ctl, revert, store, client):
    write(store, note="good")
    since = now(client)
    write(store, note="bad", created="bad")
    first = revert(since, "2999-01-01", "--yes")["result"]
    assert ctl("memory", "revert", first["id"], "--reason", "r").code == 0
    revert(since, "2999-01-01", "--yes")
    assert texts_in(store) == {"note": "good"}


@pytest.mark.parametrize("command", ["rollback", "merge", "load"])
def test_an_operator_is_known_after_an_erasure_of_notes(
    ctl, revert, store, client, command, tmp_path
):
    write(store, note="fixed", private="one")
    fixed, file = now(client), tmp_path / "dump.json"
    file.write_text(ctl("dump", AGENT).out)
    write(store, note="old", private="two")
    client.fork(AGENT, "draft")
    client.rollback("draft", fixed)
    since = now(client)
    arguments = {
        "rollback": (AGENT, "--at", fixed),
        "merge": ("draft", AGENT),
        "load": (AGENT, file, "--merge"),
    }
    result = ctl(command, *arguments[command])
    assert result.code == 0, result.err
    client.erase(AGENT, key=":private", reason="asked")
    assert revert(since, now(client), "--yes")["plan"]["kept"]["m/note"] == "operator"
    assert texts_in(store) == {"note": "fixed"}


def test_a_revert_keeps_its_reason_after_an_erasure_and_can_be_undone(
    ctl, revert, store, client, period
):
    first = revert(*period, "--yes", "--reason", "incident 4711")["result"]
    client.erase(AGENT, key=":created", reason="asked")
    note = list(client.history(AGENT, ":changed"))[-1].metadata
    assert (note.actor, note.reason) == ("statehousectl", "incident 4711")
    assert revert(*period, "--yes")["result"] == first
    ctl("memory", "revert", first["id"], "--reason", "r")
    assert texts_in(store) == {key: BAD[key] for key in BAD if key != "created"}


def test_a_backfill_is_no_write_and_the_readers_are_listed(ctl, store, client):
    def answer(state):
        return {"messages": [("ai", store.get(FOLDER, state["messages"][-1].text).value["text"])]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    app = builder.compile(StatehouseSaver(client), store=store)

    def ask(thread, key="note"):
        app.invoke({"messages": [key]}, {"configurable": {"thread_id": thread}})

    write(store, note="good", other="good")
    ask("before")
    since = now(client)
    for text in ("bad", "worse"):
        write(StatehouseStore(client), note=text)
        ask(f"read-{text}")
        ask(f"read-{text}")
    until = now(client)
    assert store.backfill_embeddings(FOLDER).embedded == 1
    ask("read-backfill")
    ask("bystander", "other")
    result = ctl("memory", "revert", "--since", since, "--until", until, "--yes")
    ask("after")
    assert texts_in(store)["note"] == "good"
    summary, _, command = result.lines[-1].partition("; to list them: statehousectl ")
    assert summary == "3 threads recorded a read of the reverted versions"
    listed = [line.split()[1] for line in ctl(*command.split()).lines[1:]]
    assert listed == ["agent=read-bad", "agent=read-worse", "agent=read-backfill"]


def test_a_trimmed_version_is_reported(ctl):
    with ShiftedCluster(1) as cluster, cluster.client() as client:
        store = StatehouseStore(client)
        write(store, trimmed="good")
        since = now(client)
        write(store, trimmed="bad", created="bad")
        write(store, trimmed="worse")
        cluster.trim(client)
        period = "--since", since, "--until", now(client)
        result = ctl("memory", "revert", *period, "--yes", "--url", cluster.endpoints)
        assert result.code == 0, result.err
        assert "has trimmed their earlier version:\n  m/trimmed" in result.err
        assert texts_in(store) == {"trimmed": "worse"}


@pytest.mark.parametrize("seed", range(3))
def test_beside_a_running_bot_every_memory_equals_a_dictionary(ctl, client, seed, monkeypatch):
    monkeypatch.setattr(batching, "OPERATIONS_MAX", 3)
    store, generator = StatehouseStore(client), random.Random(seed)

    def act(name, model, keys):
        key = f"k{generator.choice(keys)}"
        # Deleting what is absent writes nothing.
        is_deletion = generator.random() < 0.3 and store.get(FOLDER, key) is not None
        model[key] = None if is_deletion else f"{name} {generator.random()}"
        write(store, **{key: model[key]})

    before, since_then, is_done = {}, {}, threading.Event()
    for _ in range(40):
        act("good", before, range(40))
    since = now(client)
    for _ in range(60):
        act("bad", {}, range(40))
    until = now(client)

    def bot():
        while not is_done.is_set():
            act("bot", since_then, range(20))

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(bot)
        try:
            eventually(lambda: since_then)
            result = ctl(
                "memory", "revert", "--since", since, "--until", until, "--undelete", "--yes"
            )
        finally:
            is_done.set()
        running.result()
    assert "to undo it" in result.out
    assert texts_in(store) == {key: text for key, text in (before | since_then).items() if text}
