"""What `delete_for_runs` does after an import, an erasure or retention, and what it costs.

test_langgraph_twins.py compares it with a twin thread in random histories.
"""

import sqlite3
from contextlib import closing

import pytest
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt
from statehouse.errors import LostValueError
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.integrations.langgraph._format.layout import GraphKeys
from statehouse.integrations.langgraph._saver import putting

from statehouse import InvalidRequestError, conversations
from tests.fixtures import clients
from tests.frameworks.support import importing_support
from tests.frameworks.support.expiry_support import retention_runner
from tests.frameworks.support.langgraph_support import (
    THREAD,
    Deltas,
    Log,
    is_in_history,
    two_steps,
    with_deltas,
)
from tests.frameworks.support.listing_support import assert_constant, count_reads

client = clients.in_new_namespace


@pytest.fixture
def saver(client):
    return StatehouseSaver(client)


def run(run_id, thread="t"):
    return {"configurable": {"thread_id": thread}, "metadata": {"run_id": run_id}}


def say(app, *texts, thread="t"):
    for text in texts:
        app.invoke({"log": [text]}, run(text, thread))


def form(saver):
    return two_steps(saver, lambda _: {"log": [interrupt(each) for each in ("Who?", "How much?")]})


def questions(app):
    return [each.value for each in app.get_state(THREAD).interrupts]


def assert_refused(saver, run_ids):
    before = list(saver.list(THREAD))
    with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
        saver.delete_for_runs(run_ids)
    assert list(saver.list(THREAD)) == before


def test_conversations_and_listings_show_no_answer_that_was_rolled_back(client, saver):
    def shown():
        return conversations.read(client, "t").steps, client.get_attributes("t")["status"]

    app, before = form(saver), {}
    say(app, "start")
    for answer in ("Ada", "9000"):
        before[answer] = shown()
        app.invoke(Command(resume=answer), run(answer))
    for answer in ("9000", "Ada"):
        saver.delete_for_runs([answer])
        assert shown() == before[answer]
    for answer in ("Bob", "90"):
        app.invoke(Command(resume=answer), run(answer))
    text = repr(conversations.read(client, "t").steps)
    assert ("Bob" in text, "Ada" in text, "'9000'" in text) == (True, False, False)


def test_a_run_without_checkpoints_is_not_undone_once_another_has_followed(saver):
    app = two_steps(saver, lambda _: {"log": [interrupt(number) for number in range(4)]})
    say(app, "start")
    for answer in ("one", "two"):
        app.invoke(Command(resume=answer), run(answer))
    saver.delete_for_runs(["start", "one"])
    assert questions(app) == [2]


def with_subgraph_call(saver):
    inner = two_steps(None)

    def answer(state):
        inner.invoke({"log": state["log"][-1:]})
        return {"log": ["answer"]}

    return StateGraph(Deltas).add_node(answer).add_edge(START, "answer").compile(saver)


def fail_beside_a_rollback(client, app, monkeypatch, *, text, rolled_back):
    """Start a turn, and roll back the run before it just after it has loaded the thread."""
    load = app.checkpointer.get_delta_channel_history

    def load_then_roll_back(**arguments):
        history = load(**arguments)
        StatehouseSaver(client).delete_for_runs([rolled_back])
        return history

    with monkeypatch.context() as patch:
        patch.setattr(app.checkpointer, "get_delta_channel_history", load_then_roll_back)
        with pytest.raises(LostValueError, match="roll it back with delete_for_runs") as failure:
            app.invoke({"log": [text]}, run("failed"))
    assert "Nothing was written" not in str(failure.value)


@pytest.mark.parametrize("make", [with_deltas, with_subgraph_call])
def test_a_turn_that_failed_beside_a_rollback_blocks_no_other(client, saver, monkeypatch, make):
    def is_stored(text):
        return any(text in repr(row.value) for row in client.scan_prefix("t", "langgraph/write/"))

    app = make(saver)
    say(app, "one", "two")
    history, checkpoints = list(app.get_state_history(THREAD)), list(saver.list(THREAD))
    say(app, "three", "four")
    fail_beside_a_rollback(client, app, monkeypatch, text="my secret", rolled_back="four")

    saver.delete_for_runs(["three"])
    assert list(app.get_state_history(THREAD)) == history

    # What the failed turn has left is deleted only with its own run.
    assert is_stored("my secret")
    saver.delete_for_runs(["failed"])
    assert not is_stored("my secret")
    assert list(saver.list(THREAD)) == checkpoints


def test_rolling_back_a_failed_turn_takes_its_input_out_of_a_subgraphs_memory(
    client, saver, monkeypatch
):
    inner, memories = two_steps(True), []

    def answer(state):
        memories.append(inner.invoke({"log": state["log"][-1:]})["log"][::3])
        return {"log": ["answer"]}

    app = StateGraph(Deltas).add_node(answer).add_edge(START, "answer").compile(saver)
    say(app, "one", "two")
    fail_beside_a_rollback(client, app, monkeypatch, text="three", rolled_back="two")
    assert is_in_history(client, "three")
    saver.delete_for_runs(["failed"])
    say(app, "three")
    assert memories[-1] == app.get_state(THREAD).values["log"][::2] == ["one", "three"]


def test_a_run_without_checkpoints_still_counts_after_its_answer_was_pruned(saver):
    app = form(saver)
    say(app, "one", "two")
    app.invoke(Command(resume="Ada"), run("answer"))
    say(app, "three")
    saver.delete_for_runs(["two"])  # Prunes the checkpoint that has the answer.
    # The rollback must stop at the run "answer", whose state is gone, and not go on to undo "two".
    assert_refused(saver, ["two", "three"])


def test_a_prune_still_counts_after_the_run_before_it_was_rolled_back(saver):
    app = form(saver)
    say(app, "one", "two")
    app.invoke(Command(resume="Ada"), run("answer"))
    saver.prune(["t"])
    saver.delete_for_runs(["answer"])
    assert questions(app) == ["Who?"]
    assert_refused(saver, ["two"])


@pytest.mark.parametrize("returns_by", ["rollback", "time travel"])
def test_a_question_that_a_prune_has_kept_resumes_inside_its_subgraph(saver, returns_by):
    bookings = []

    def book(_):
        bookings.append("seat")
        return {"log": ["booked"]}

    def confirm(_):
        return {"log": [interrupt("Confirm?")]}

    inner = StateGraph(Log).add_sequence([book, confirm]).add_edge(START, "book").compile()

    def answer(state):
        return inner.invoke({"log": []}) if state["log"][-1] == "book" else {"log": ["answer"]}

    app = StateGraph(Deltas).add_node(answer).add_edge(START, "answer").compile(saver)
    say(app, "book")
    question = app.get_state(THREAD).config
    say(app, "never mind")
    saver.prune(["t"])  # The delta channel needs the checkpoint that has the question.
    if returns_by == "rollback":
        saver.delete_for_runs(["never mind"])
    state = app.invoke(Command(resume="yes"), THREAD if returns_by == "rollback" else question)
    assert (state["log"], bookings) == (["book", "booked", "yes"], ["seat"])


def test_a_rollback_never_passes_over_an_erased_checkpoint(client, saver):
    app = two_steps(saver)
    say(app, "one")
    key = GraphKeys("t", "").checkpoint(saver.get_tuple(THREAD).checkpoint["id"])
    say(app, "two")
    client.erase("t", key=key, timeout=0)
    assert_refused(saver, ["two"])


def test_a_repeat_spares_a_copy_that_has_taken_the_threads_id(saver):
    app = with_deltas(saver)
    say(app, "one", "two")
    saver.copy_thread("t", "draft")
    say(app, "three", thread="draft")
    saver.delete_thread("t")
    saver.copy_thread("draft", "t")
    saver.delete_for_runs(["two"])
    assert app.get_state(THREAD).values["log"][::2] == ["one", "two", "three"]


def test_writes_without_a_run_id_go_with_the_run_before_them(saver, monkeypatch):
    """Clients up to 0.12.0 store pending writes so."""
    app = form(saver)
    say(app, "one")
    before = list(app.get_state_history(THREAD))
    metadata_of = putting.get_checkpoint_metadata
    with monkeypatch.context() as patch:
        patch.setattr(putting, "get_checkpoint_metadata", lambda c, m: m and metadata_of(c, m))
        say(app, "two")
    saver.delete_for_runs(["two"])
    assert list(app.get_state_history(THREAD)) == before


def test_retention_leaves_an_earlier_run_to_be_pruned(tmp_path, monkeypatch):
    async def scenario(client, trim):
        saver = StatehouseSaver(client)
        for text in ("one", "two"):
            await two_steps(saver).ainvoke({"log": [text * 100]}, run(text))
        latest = await saver.aget_tuple(THREAD)
        await trim()
        await saver.adelete_for_runs(["one"])
        records = await client.scan_prefix("t", GraphKeys("t", "").checkpoints)
        assert {record.value["metadata"]["run_id"] for record in records} == {"two"}
        # The state before a new run is current, and so was not trimmed.
        await two_steps(saver).ainvoke({"log": ["three"]}, run("three"))
        await saver.adelete_for_runs(["three"])
        assert await saver.aget_tuple(THREAD) == latest

    retention_runner(tmp_path, monkeypatch)(scenario)


@pytest.mark.parametrize("follows_a_rollback", [False, True])
def test_a_rollback_that_retention_prevents_is_refused(tmp_path, monkeypatch, follows_a_rollback):
    async def scenario(client, trim):
        saver = StatehouseSaver(client)
        for text in ("one", "two"):
            await two_steps(saver).ainvoke({"log": [text * 100]}, run(text))
        if follows_a_rollback:
            await two_steps(saver).ainvoke({"log": ["three"]}, run("three"))
            await saver.adelete_for_runs(["three"])
        latest = await saver.aget_tuple(THREAD)
        await trim()
        with pytest.raises(InvalidRequestError, match="Nothing of it was deleted"):
            await saver.adelete_for_runs(["two"])
        assert await saver.aget_tuple(THREAD) == latest

    retention_runner(tmp_path, monkeypatch)(scenario)


def test_imported_runs_are_rolled_back_with_their_subgraphs(
    url, client, saver, tmp_path, monkeypatch
):
    def app_of(saver):
        inner = two_steps(True)
        graph = StateGraph(Log).add_node("inner", lambda _: inner.invoke({"log": []}))
        return graph.add_edge(START, "inner").compile(saver)

    def checkpoints(saver):
        return sorted(saved.checkpoint["id"] for saved in saver.list(THREAD))

    path, before = tmp_path / "source.db", {}
    with closing(sqlite3.connect(path, check_same_thread=False)) as connection:
        source = SqliteSaver(connection)
        for text in ("one", "two", "three"):
            before[text] = checkpoints(source)
            say(app_of(source), text)
    monkeypatch.setenv("STATEHOUSE_URL", url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", client.namespace)
    code, output = importing_support.run(path)
    assert code == 0, output
    for text in ("three", "two"):
        saver.delete_for_runs([text])
        assert checkpoints(saver) == before[text]


@pytest.mark.parametrize("make", [two_steps, form])
def test_a_rollback_reads_no_more_of_an_older_thread(saver, monkeypatch, make):
    app, costs = make(saver), []
    for turns in (3, 12):
        say(app, *(f"{turns}.{number}" for number in range(turns)))
        with monkeypatch.context() as patch:
            count = count_reads(patch)
            saver.delete_for_runs([f"{turns}.{turns - 1}"])
            costs.append(count())
    assert_constant(costs)


def test_a_run_with_more_keys_than_one_request_takes_is_rolled_back(saver):
    app = with_deltas(saver)
    say(app, "one")
    before = saver.get_tuple(THREAD)
    config = before.config | {"metadata": {"run_id": "wide"}}
    for task in range(550):
        saver.put_writes(config, [("log", [task]), ("__resume__", task)], str(task))
    saver.delete_for_runs(["wide"])
    assert saver.get_tuple(THREAD) == before
