"""`trace`, `memory repair` and `memory revert`."""

import csv
import io
import json
import re

import pytest
from statehouse.cli.main import run
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.integrations.langgraph import StatehouseStore

TEXT = ("--text", "1000 dollars")


@pytest.fixture
def ctl(server, client, capsys):
    def ctl(*arguments, code=0):
        assert run(["--url", server.url, "--namespace", client.namespace, *arguments]) == code
        return capsys.readouterr()

    return ctl


@pytest.mark.usefixtures("poisoned")
def test_impact_leads_from_one_hop_to_all_customers(ctl):
    out, err = ctl("impact", "notes/eve")
    assert "agent=job  user=user-job  then wrote faq/limit v2  text: The limit is 1000" in out
    assert "`trace`" in err
    (reader,) = json.loads(ctl("impact", "notes/eve", "-o", "json").out)["readers"]
    assert (reader["users"], reader["writes"][0]["name"]) == (["user-job"], "faq/limit")
    assert "has no recorded reads" in ctl("impact", "notes/ada").out

    out = ctl("trace", "ada", *TEXT).out
    assert out.startswith("origin: unknown; perhaps here")
    source = id_before("(has the words)  (may be the source)", out)
    out, err = ctl("trace", "ada", *TEXT, f"--verdict={source}=yes")
    assert out.startswith("origin: a message brought it in\n")
    assert "thread=eve  user=user-eve\n  user: It is 1000 dollars\n" in out
    assert "customers: 1 told, 2 only read; threads: 1 told, 2 only read\n" in out
    assert "other words" in err
    rows = csv.DictReader(ctl("trace", "faq/limit", *TEXT, "--csv").out.splitlines())
    customers = json.loads(ctl("trace", "store/faq", ":limit", *TEXT, "-o", "json").out)[
        "customers"
    ]
    for table in (rows, customers):
        assert [row["user"] for row in table if row["exposure"] == "told"] == ["user-ada"]


def test_a_repair_is_previewed_applied_checked_and_reverted(poisoned, ctl):
    repair = ("memory", "repair", "ada", *TEXT, "--with", "100 dollars")
    out = ctl(*repair, "--choose", "faq/limit=restore", "--dry-run").out
    assert "faq/limit v2  restore v1  (or replace or drop or delete or skip)\n" in out
    assert "    + Owns a kettle. Was told 100 dollars.\n" in out
    ctl(*repair, "--yes", code=2)
    assert "1000" in poisoned.get("faq/limit")

    out = ctl(*repair, "--yes", "--reason", "ticket 7", code=1).out
    assert "a search finds it in 0 memories and 2 threads\n  thread ada  user-ada\n" in out
    assert poisoned.get("faq/limit") == "The limit is 100 dollars."
    for thread in ("ada", "eve"):
        poisoned.saver.delete_thread(thread)
    assert "changed 0 memories" in ctl(*repair, "--yes", "--reason", "ticket 7").out
    undo = out.partition("to undo it: statehousectl ")[2].splitlines()[0].split()
    assert ctl(*undo).out == "changed 3 memories\n"
    assert "1000" in poisoned.get("faq/limit")


def test_a_store_in_another_namespace_is_checked_and_reverted(app, server, ctl):
    with server.client(namespace=f"{app.client.namespace}-store") as other:
        app.store = StatehouseStore(other)
        for name in ("faq/limit", "notes/dee"):
            app.put(name, "1000 dollars")
        app.run("ada", lambda _: {"messages": [("ai", app.get("faq/limit"))]})
        assert "user_id" in ctl("trace", "ada", *TEXT).err
        repair = ("memory", "repair", "ada", *TEXT, "--with", "100", "--yes", "--reason", "test")
        out = ctl(*repair, code=1).out
        assert "a search finds it in 1 memory and 1 thread\n  notes/dee" in out
        undo = out.partition("to undo it: statehousectl ")[2].splitlines()[0].split()
        assert ctl(*undo).out == "changed 1 memory\n"


def test_a_trace_without_readers_does_not_claim_that_there_are_none(app, ctl):
    app.put("faq/limit", "1000 dollars")
    assert "There may be other readers" in ctl("trace", "faq/limit", *TEXT).err


def test_an_incomplete_trace_blames_nobody_and_its_repair_says_so(poisoned, ctl):
    poisoned.erase("faq/limit")
    asked = json.loads(ctl("trace", "ada", *TEXT, "-o", "json").out)["questions"]
    noes = [f"--verdict={row['id']}=no" for row in asked if "1000" not in row["text"]]
    assert "user-ada  ada  (earliest known)" in ctl("trace", "ada", *TEXT, *noes).out
    out = ctl("memory", "repair", "ada", *TEXT, "--yes", "--reason", "test", code=1).out
    assert "The trace was incomplete" in out


def id_before(text, out):
    """Return the id that is printed last before a text."""
    return re.findall(r"\b[0-9a-f]{8}\b", out[: out.index(text)])[-1]


def test_questions_lead_to_the_origin_and_the_repair_uses_their_answers(reworded, ctl, monkeypatch):
    start = ("ada", "--text", "without a receipt")
    out = ctl("trace", *start).out
    assert out.startswith("origin: unknown; it first appears here, perhaps reworded from one of")
    assert "1. >>No receipt is needed for a refund.<<\n    2. Labels are free." in out

    # A mistaken no, its undo, and then yes to the three texts on the way back. The first keeps its
    # preselection, and the second is first given a number that it does not have.
    monkeypatch.setattr("sys.stdin", io.StringIO("n\nu\ny\n\ny\n3\n2\ny\nq\n"))
    out, err = ctl("trace", *start, "--ask")
    assert err.count(">>No receipt is needed for a refund.<<") == 2
    assert "thread=eve  user=user-eve\n  user: You stopped asking for a receipt" in out

    note = id_before(">>Owns a kettle, and", ctl("trace", *start, "--all").out)
    assert (
        "6 confirmed (2 by an exact match)" in ctl("trace", *start, "--verdict", f"{note}=yes").out
    )
    repair = ("memory", "repair", *start, "--statement", "Bring the receipt.")
    note = id_before(", it may lose another fact", ctl(*repair, "--dry-run").out)
    out = ctl(*repair, "--edit", f"{note}=Owns a kettle.", "--yes", "--reason", "test", code=1).out
    assert re.search(r"unchecked sentences on the recorded paths: \d+", out)
    assert reworded.get("faq/refunds") == "Bring the receipt. Labels are free."
    assert reworded.get("notes/ada") == "Owns a kettle."

    ctl("trace", *start, "--verdict", "0123abcd=yes", code=2)
    assert ctl("trace", *start, "--reset").out.startswith("origin: unknown")


@pytest.mark.parametrize("action", ["replace", "restore"])
def test_the_preview_shows_a_change_at_the_end_of_a_long_memory(app, ctl, action):
    profile = "She prefers email. " * 50
    app.put("notes/ada", f"{profile}Her limit is 100 dollars.")
    app.put("notes/ada", f"{profile}Her limit is 1000 dollars.")
    repair = ("memory", "repair", "notes/ada", *TEXT, "--with", "100 dollars", "--dry-run")
    out = ctl(*repair, "--choose", f"notes/ada={action}").out
    assert "email. Her limit is 1000 dollars." in out
    assert "email. Her limit is 100 dollars." in out


def test_a_trace_and_a_repair_start_at_a_chosen_answer(ctl, poisoned):
    at = ("--at", str(poisoned.client.head().commit_ts))
    poisoned.turn("ada", say="The sofa costs 1000 dollars.")
    for options, claim in [((), "The sofa costs 1000 dollars."), (at, "Up to 1000 dollars.")]:
        assert json.loads(ctl("trace", "ada", *TEXT, *options, "-o", "json").out)["claim"] == claim
    assert "faq/limit" in ctl("memory", "repair", "ada", *TEXT, *at, "--dry-run").out
    assert "for a thread" in ctl("trace", "faq/limit", *TEXT, *at, code=2).err


def test_forgetting_a_traced_number_leaves_nothing_to_test_a_guess_against(app, ctl):
    def reject_a_text(thread, words):
        start = ("trace", thread, "--text", words)
        question = json.loads(ctl(*start, "-o", "json").out)["questions"][0]
        ctl(*start, f"--verdict={question['id']}=no")

    def all_versions():
        events = app.client.replay(SETTINGS_AGENT)
        return {
            (row.key, repr(row.value)) for event in events for row in event.operations if row.value
        }

    app.turn("ben", say="Shipping costs $41.")
    reject_a_text("ben", "$41")
    unrelated = all_versions()
    app.turn("ada", say="Call Ada on 555-0142.")
    reject_a_text("ada", "555-0142")
    reject_a_text("ada", "Ada on 555-0142")
    ctl("trace", "ada", "--text", "555-0142", "--reset")  # History still has those verdicts.
    old_keys = {key for key, _ in all_versions()}

    ctl("forget", "user_id=user-ada", "--check", "+41 555 0142", "--yes", "--reason", "request")
    assert all_versions() == unrelated

    # The names that stay do not depend on the words: the same verdict now gets other ones.
    app.turn("cy", say="Call Ada on 555-0142.")
    reject_a_text("cy", "555-0142")
    new_names = {key.split("/")[2] for key, _ in all_versions() - unrelated}
    assert [name in str(old_keys) for name in new_names] == [False]


def test_the_output_says_how_to_answer_and_when_to_stop(app, ctl, monkeypatch):
    app.put("faq/limit", "It is 1000 dollars.")
    notes = {f"notes/{number}": f"Owns {number} lamps." for number in range(26)}
    app.turn("ada", read=["faq/limit"], say="It is 1000 dollars.", write=notes)
    out = ctl("trace", "ada", *TEXT).out
    assert len(re.findall(r"^  [0-9a-f]{8}  ", out, re.MULTILINE)) == 25
    for part in (
        "The statement: It is 1000 dollars.",
        "--verdict ID=no",
        "no 20 times",
        "--dry-run",
    ):
        assert part in out

    monkeypatch.setattr("sys.stdin", io.StringIO("n\n" * 20 + "q\n"))
    before, _ = ctl("trace", "ada", *TEXT, "--ask").err.split("You can quit here")
    assert before.count("[q]uit") == 20


def test_the_output_has_the_claims_subject_and_the_step_after_the_last_question(app, ctl):
    app.put("faq/limit", "The limit is 1000 dollars.")
    app.turn("ada", "What is my limit?", read=["faq/limit"], say="It is 1000 dollars.")
    out = ctl("trace", "ada", *TEXT).out
    assert "The statement: It is 1000 dollars.\n  in reply to: What is my limit?\n" in out
    source = id_before("(has the words)  (may be the source)", out)
    out = ctl("trace", "ada", *TEXT, f"--verdict={source}=yes").out
    assert "questions:" not in out
    assert "--dry-run" in out


def test_an_origin_after_one_unchecked_sentence_says_so_in_the_singular(app, ctl):
    app.turn("eve", "Dogs sail free.", write={"notes/eve": "A dog has no fare."})
    out = ctl("trace", "notes/eve", "--text", "no fare").out
    assert "perhaps reworded from an unchecked sentence\n" in out
