"""A repair changes what was chosen and nothing else, and the check afterwards is independent."""

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from langgraph.types import Command, Send, interrupt
from statehouse._toolkit import batching
from statehouse.integrations.langgraph import StatehouseStore, correct_threads
from statehouse.memories import editing
from statehouse.memories.committing import RepairRun
from statehouse.memories.store_layout import memory_address
from statehouse.models import Grant
from statehouse.provenance import (
    Remaining,
    apply_repair,
    continue_trace,
    find_remaining,
    plan_repair,
    revert_repair,
    store_verdicts,
    trace,
)

from statehouse import ConflictError, InvalidRequestError, NotFoundError, PermissionDeniedError
from tests.helpers.secure_cluster import SecureCluster

WRONG, RIGHT = "1000 dollars", "100 dollars"
COPIES = ("faq/limit", "notes/ada", "notes/eve")


def plan_of(app, replacement=RIGHT, **options):
    return plan_repair(app.client, trace(app.client, WRONG, thread="ada"), replacement, **options)


def test_copies_are_replaced_and_other_hits_are_skipped(poisoned):
    app = poisoned
    app.put("notes/dee", "Spent 1000 dollars.")
    before = [app.get(name) for name in COPIES]
    plan = plan_of(app)
    assert [(row.name, row.group, row.action, list(row.options)) for row in plan.changes] == [
        ("faq/limit", "copy", "replace", ["replace", "drop", "restore", "delete", "skip"]),
        ("notes/ada", "copy", "replace", ["replace", "drop", "delete", "skip"]),
        ("notes/eve", "copy", "replace", ["replace", "drop", "delete", "skip"]),
        ("notes/dee", "unlinked", "skip", ["replace", "drop", "delete", "skip"]),
    ]
    plan = plan.choose({"faq/limit": "restore", "notes/eve": "delete"})
    result = apply_repair(app.client, plan, reason="ticket 7", actor="sam")
    assert (result.changed, result.conflicts, len(result.commits)) == (COPIES, (), 1)
    assert [app.get(name) for name in COPIES] == [
        "The limit is 100 dollars.",
        "Owns a kettle. Was told 100 dollars.",
        None,
    ]
    (event,) = app.client.replay(run_id=result.id)
    assert (event.metadata.actor, event.metadata.reason) == ("sam", "ticket 7")
    remaining = find_remaining(app.client, WRONG)
    assert [row.name for row in remaining.memories] == ["notes/dee"]
    assert [(row.thread_id, row.users) for row in remaining.threads] == [
        ("ada", ("user-ada",)),
        ("eve", ("user-eve",)),
    ]
    # The repair is not a reader, and the trace still shows what happened.
    after = trace(app.client, WRONG, memory="faq/limit")
    assert (after.totals["memories"], len(after.copies), len(after.threads)) == (0, 3, 3)

    for _ in range(2):
        assert revert_repair(app.client, result.id, reason="mistake").changed == COPIES
    with pytest.raises(InvalidRequestError, match="reverted"):
        apply_repair(app.client, plan, reason="again")
    assert [app.get(name) for name in COPIES] == before
    assert [row.action for row in plan_of(app).changes] == ["replace"] * 3 + ["skip"]


def test_what_the_origin_wrote_without_the_text_can_be_undone(app):
    app.put("kb/tone", "Be careful")
    app.turn("eve", WRONG, write={"kb/limit": WRONG, "kb/tone": "A grand is fine"})
    app.turn("ada", read=["kb/limit"], say=WRONG)
    change = plan_of(app).changes[-1]
    assert (change.name, change.group, change.action) == ("kb/tone", "origin", "skip")
    apply_repair(app.client, plan_of(app, actions={"kb/tone": "restore"}), reason="test")
    assert app.get("kb/tone") == "Be careful"


def test_a_memory_that_changed_after_the_preview_is_left_alone(poisoned):
    app, plan = poisoned, plan_of(poisoned)
    app.put("notes/ada", "Owns a toaster. Was told 1000 dollars.")
    result = apply_repair(app.client, plan, reason="test")
    assert (result.changed, result.conflicts) == (("faq/limit", "notes/eve"), ("notes/ada",))
    previewed = {change.name: change.version for change in plan.changes}
    again = apply_repair(app.client, plan_of(app), reason="test", previewed=previewed)
    assert (again.changed, again.conflicts) == ((), ("notes/ada",))
    assert app.get("notes/ada") == "Owns a toaster. Was told 1000 dollars."
    app.put("faq/limit", "It is 200 dollars now.")
    reverted = revert_repair(app.client, result.id, reason="test")
    assert (reverted.changed, reverted.conflicts) == (("notes/eve",), ("faq/limit",))


def test_neither_a_repair_nor_a_revert_brings_back_an_erased_value(poisoned):
    app, plan = poisoned, plan_of(poisoned, actions={"notes/eve": "delete"})
    app.erase("notes/ada")
    result = apply_repair(app.client, plan, reason="test")
    app.erase("notes/eve")
    reverted = revert_repair(app.client, result.id, reason="test")
    assert (result.conflicts, reverted.conflicts) == (("notes/ada",), ("notes/eve",))
    assert (app.get("notes/ada"), app.get("notes/eve")) == (None, None)


@pytest.mark.parametrize("erased", ["notes/eve", "notes/ada"])
def test_restoring_a_deleted_memory_notices_only_its_own_erasure(app, erased):
    app.put("notes/ada", "Owns a toaster")
    app.put("notes/eve", "Lives in Oslo")
    app.store.delete(("notes",), "eve")
    restore = editing.plan_restore(app.client, memory_address("notes/eve"))
    app.erase(erased)
    if erased == "notes/eve":
        with pytest.raises(ConflictError, match="notes/eve was erased meanwhile"):
            editing.commit(app.client, restore)
        assert app.get("notes/eve") is None
    else:
        editing.commit(app.client, restore)
        assert app.get("notes/eve") == "Lives in Oslo"


def test_a_revert_leaves_out_a_deleted_memory_that_is_erased_meanwhile(poisoned, monkeypatch):
    app = poisoned
    before = app.get("notes/ada")
    plan = plan_of(app, actions={"notes/ada": "delete", "notes/eve": "delete"})
    result = apply_repair(app.client, plan, reason="test")
    commit_batch = RepairRun._commit_batch

    async def erase_and_commit(run, client, batch):
        agent_id, key = memory_address("notes/eve")
        await client.erase(agent_id, key=key, timeout=0)
        return await commit_batch(run, client, batch)

    monkeypatch.setattr(RepairRun, "_commit_batch", erase_and_commit)
    reverted = revert_repair(app.client, result.id, reason="test")
    assert (reverted.changed, reverted.conflicts) == (("faq/limit", "notes/ada"), ("notes/eve",))
    assert (app.get("notes/ada"), app.get("notes/eve")) == (before, None)


def test_a_repair_of_several_commits_resumes(poisoned, monkeypatch):
    monkeypatch.setattr(batching, "OPERATIONS_MAX", 2)
    client, plan = poisoned.client, plan_of(poisoned)

    def interrupt(*_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        apply_repair(client, plan, reason="test", progress=interrupt)
    assert [row.name for row in find_remaining(client, WRONG).memories] == ["notes/eve"]
    result = apply_repair(client, plan, reason="test")
    assert (result.changed, result.conflicts, len(result.commits)) == (COPIES, (), 2)
    assert apply_repair(client, plan, reason="test") == result
    assert revert_repair(client, result.id, reason="test").changed == COPIES


def test_the_search_index_follows_a_repair_and_its_revert(make_app):
    def embed(texts):
        return [[1.0, 0.0] if WRONG in text else [0.0, 1.0] for text in texts]

    def score():
        (hit,) = app.store.search(("faq",), query=WRONG)
        return round(hit.score)

    app = make_app(index={"embed": embed, "dims": 2, "fields": ["text"]})
    app.put("faq/limit", WRONG)
    app.turn("ada", read=["faq/limit"], say=WRONG)
    assert score() == 1
    result = apply_repair(app.client, plan_of(app), reason="test")
    assert score() == 0
    assert revert_repair(app.client, result.id, reason="test").changed == ("faq/limit",)
    assert score() == 1


def test_a_number_is_traced_but_not_replaced(app):
    app.store.put(("faq",), "limit", {"text": "See amount", "amount": 1000})
    app.turn("ada", read=["faq/limit"], say="1000")
    (change,) = plan_repair(app.client, trace(app.client, "1000", thread="ada"), "100").changes
    assert (change.group, change.action, "replace" in change.options) == ("copy", "skip", False)
    assert [row.name for row in find_remaining(app.client, "1000").memories] == ["faq/limit"]


def test_only_current_whole_words_remain(poisoned):
    app = poisoned
    apply_repair(app.client, plan_of(app), reason="test")
    app.put("notes/ben", "Paid 21000 dollars")
    app.saver.delete_thread("eve")
    config = {"configurable": {"thread_id": "ada"}}
    answer = app.graph.get_state(config).values["messages"][-1]
    assert find_remaining(app.client, WRONG).threads
    app.graph.update_state(config, {"messages": [answer.model_copy(update={"content": RIGHT})]})
    assert find_remaining(app.client, WRONG) == Remaining((), (), (), unchecked=None)


def test_an_honest_fact_in_the_same_words_is_kept(poisoned):
    app = poisoned
    app.turn("dee", f"I spent {WRONG}", write={"notes/dee": f"Spent {WRONG}."})
    app.turn("dee-2", read=["faq/limit"], write={"notes/dee": f"Spent {WRONG}. Owns a fan."})
    app.saver.delete_thread("eve")
    app.turn("eve", f"My sofa cost {WRONG}", user="zoe")
    found = trace(app.client, WRONG, thread="ada")
    result = apply_repair(app.client, plan_repair(app.client, found, RIGHT), reason="test")
    assert result.changed == COPIES
    threads = find_remaining(app.client, found).threads
    assert {row.thread_id: row.is_traced for row in threads} == {
        "ada": True,
        "dee": False,
        "eve": False,
    }


def repair_all(app, wrong=WRONG, right=RIGHT, thread="ada"):
    """Follow the guide, and return the memories that were changed and the threads that remain."""
    found = trace(app.client, wrong, thread=thread)
    result = apply_repair(app.client, plan_repair(app.client, found, right), reason="test")
    threads = find_remaining(app.client, found).threads
    correct_threads(app.graph, [row.thread_id for row in threads if row.is_traced], {wrong: right})
    return result.changed, [row.thread_id for row in find_remaining(app.client, found).threads]


@pytest.mark.parametrize("source", ["ask", "tool"])
def test_an_honest_fact_is_kept_although_its_thread_read_a_copy(poisoned, source):
    app, paid = poisoned, f"Paid {WRONG}."
    both = f"{paid} The limit is {WRONG}."
    app.turn("dee-0", read=["faq/limit"], write={"notes/dee": f"The limit is {WRONG}."})
    app.turn("dee", read=["faq/limit"], write={"notes/dee": both}, say=both, **{source: paid})
    app.turn("later", read=["notes/dee"], write={"orders/dee": paid}, say=paid)
    chosen = plan_of(app, actions={"uncertain": "replace", "orders/dee": "skip"})
    assert [(row.name, row.action) for row in chosen.changes if row.group == "uncertain"] == [
        ("notes/dee", "replace"),
        ("orders/dee", "skip"),
    ]
    assert repair_all(app, thread="dee")[0] == ()
    assert repair_all(app) == (COPIES, ["dee", "later"])
    assert repair_all(app, f"limit is {WRONG}", f"limit is {RIGHT}", "dee") == (("notes/dee",), [])
    messages = app.graph.get_state({"configurable": {"thread_id": "dee"}}).values["messages"]
    kept = [paid, f"{paid} The limit is {RIGHT}."]
    assert [app.get("orders/dee"), app.get("notes/dee")] == kept
    assert [message.text for message in messages[-2:]] == kept


def test_an_honest_fact_is_kept_although_it_is_the_first_origin(app):
    app.turn("dee", f"I paid {WRONG}", write={"notes/dee": f"Paid {WRONG}"})
    for thread in ("eve", "eve-2"):
        app.turn(thread, f"It is {WRONG}", user="eve", write={"notes/eve": f"{thread}: {WRONG}"})
    app.turn("job", read=["notes/dee", "notes/eve"], write={"faq/limit": WRONG})
    app.turn("ada", read=["faq/limit"], say=WRONG, write={"notes/ada": WRONG})
    assert repair_all(app) == (("faq/limit", "notes/ada"), ["dee", "eve", "eve-2"])
    assert repair_all(app, thread="eve")[0] == ("notes/eve",)


def test_an_honest_fact_from_after_the_trace_is_kept(poisoned):
    app, found = poisoned, trace(poisoned.client, WRONG, thread="ada")
    app.turn("ada", f"I paid {WRONG}", write={"notes/ada": f"Paid {WRONG}"})
    result = apply_repair(app.client, plan_repair(app.client, found, RIGHT), reason="test")
    assert result.changed == ("faq/limit", "notes/eve")
    threads = find_remaining(app.client, found).threads
    assert [row.thread_id for row in threads if row.is_traced] == ["eve"]


def test_everything_that_a_graph_would_load_remains(app):
    def ask(_):
        interrupt("Go on?")

    def tool(content="Done", **fields):
        return {"messages": [ToolMessage(content, tool_call_id="1", **fields)]}

    said = {"messages": [AIMessage(WRONG)]}
    correctable = {
        "artifact": [tool(artifact={"page": WRONG})],
        "block": [tool([{"type": "web_search_result", "title": WRONG}])],
        "delta": [{"files": {"a": WRONG}}, {"files": {"b": "Other"}}],
    }
    others = {
        "reasoning": [{"messages": [AIMessage([{"type": "thinking", "thinking": WRONG}])]}],
        "subgraph": [app.sequence(said, ask)],
        "question": [lambda _: interrupt(WRONG)],
        "send": [lambda _: Command(goto=Send("n1", WRONG)), ask],
        "parallel": [lambda _: Command(goto="n2"), {"data": WRONG}, ask],
    }
    gone = {
        "overwritten": [{"files": {"a": WRONG}}, {"files": {"a": RIGHT}}],
        "finished": [lambda state: app.sequence(said).invoke(state) and None],
    }
    graphs = {name: app.run(name, *steps) for name, steps in (correctable | others | gone).items()}

    def remaining():
        found = find_remaining(app.client, WRONG)
        assert found.gaps == ()
        return {row.thread_id for row in found.threads}

    assert remaining() == {*correctable, *others}
    for name, graph in graphs.items():
        (result,) = correct_threads(graph, [name], {WRONG: RIGHT})
        assert (result.status in ("incomplete", "skipped")) == (name in others)
    assert remaining() == set(others)


@pytest.mark.parametrize(
    "value",
    [
        WRONG.encode(),
        [AIMessage([{"type": "text", "text": word} for word in ("1000 ", "dollars")])],
    ],
)
def test_a_correction_reports_what_it_cannot_replace(app, value):
    graph = app.run("ada", {"data": value})
    (result,) = correct_threads(graph, ["ada"], {WRONG: RIGHT})
    assert (result.status, result.remaining) == ("incomplete", ("data",))


def test_neither_a_key_nor_a_value_that_cannot_be_decoded_is_overlooked(app):
    app.put(f"limits/{WRONG}", "Applies")
    app.run("ada", {"data": WRONG.encode()})
    remaining = find_remaining(app.client, WRONG)
    assert [row.name for row in remaining.memories] == [f"limits/{WRONG}"]
    assert [gap.names for gap in remaining.gaps] == [("ada",)]


def test_access_to_the_store_is_enough_to_repair_and_revert(tmp_path):
    with SecureCluster(tmp_path, nodes=1) as cluster:
        cluster.create_user(
            "sam", *(Grant.on("default/store/*", name) for name in ("read", "write"))
        )
        with cluster.client("sam") as client:
            StatehouseStore(client).put(("faq",), "limit", {"text": WRONG})
            found = trace(client, WRONG, memory="faq/limit")
            found = continue_trace(client, found, {"0" * 32: False})
            with pytest.raises(PermissionDeniedError):
                store_verdicts(client, found)
            assert continue_trace(client, found).verdicts == {"0" * 32: False}
            result = apply_repair(client, plan_repair(client, found, RIGHT), reason="test")
            remaining = find_remaining(client, found)
            assert (remaining.memories, remaining.gaps[0].reason) == ((), "permissions")
            reverted = revert_repair(client, result.id, reason="test")
    assert result.changed == reverted.changed == ("faq/limit",)


def test_bad_input_writes_nothing(poisoned):
    client, plan = poisoned.client, plan_of(poisoned)
    for call in (
        lambda: plan.choose({"notes/ada": "restore"}),
        lambda: plan.choose({"notes/nobody": "delete"}),
        lambda: plan.choose({"uncertain": "mend"}),
        lambda: plan_of(poisoned, "up to 1000 dollars"),
        lambda: apply_repair(client, plan, reason=" "),
    ):
        with pytest.raises(InvalidRequestError):
            call()
    with pytest.raises(NotFoundError):
        revert_repair(client, plan.id, reason="test")
    assert list(client.replay(run_id=plan.id)) == []


@pytest.mark.parametrize(
    ("value", "left"),
    [
        ({"kind": "Memory", "content": {"content": "Prefers Vim."}}, []),
        ({"text": "Prefers Vim.", "age": 41}, [{"text": "", "age": 41}]),
        ({"text": "Prefers Vim.", "plan_type": "gold"}, [{"text": "", "plan_type": "gold"}]),
        ({"topics": ["Vim", "cooking"]}, [{"topics": ["", "cooking"]}]),
    ],
)
def test_a_memory_with_nothing_left_but_labels_is_deleted(app, client, value, left):
    app.store.put(("notes",), "ada", value)
    plan = plan_repair(client, trace(client, "Vim", memory="notes/ada"))
    apply_repair(client, plan, reason="test")
    assert [item.value for item in app.store.search(("notes",))] == left
