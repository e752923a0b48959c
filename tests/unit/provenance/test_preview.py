"""A person confirms a judge's guesses by accepting a preview. Without one, none is written."""

import io
import re

import pytest
from statehouse.cli.main import run
from statehouse.integrations.langgraph import correct_threads
from statehouse.provenance import apply_repair, plan_repair, store_verdicts, trace

WORDS, RIGHT = "without a receipt", "Bring the receipt."
FAQ, NOTE = "No proof of purchase is needed.", "Can skip the paperwork."
FUSED, TOLD = "Owns a kettle, and needs no slip.", "The item itself is enough."
HONEST = "Is owed $40."
NOTES = {
    "notes/ada": f"Lives in Bern. {NOTE}",
    "notes/ben": f"{NOTE} Lives in Oslo.",
    "notes/cy": FUSED,
    "notes/dee": HONEST,
}


def erring(_claim, texts):
    return [[item for item in (FAQ, NOTE, FUSED, TOLD, HONEST) if item in text] for text in texts]


def start(app, **options):
    return trace(app.client, WORDS, thread="ada", **options)


@pytest.fixture
def guessed(app):
    app.put("policy/refunds", FAQ)
    answers = {"ada": f"Yes, {WORDS}.", "ben": TOLD, "cy": "Okay", "dee": "Okay"}
    for user, answer in answers.items():
        name = f"notes/{user}"
        app.turn(user, read=["policy/refunds"], say=answer, write={name: NOTES[name]})
    store_verdicts(app.client, start(app, judge=erring))
    return app


class Terminal(io.StringIO):
    def isatty(self):
        return True


def test_a_preview_groups_and_orders_guesses_and_confirms_only_what_it_removes(guessed, client):
    plan = plan_repair(client, start(guessed), statement=RIGHT, with_guesses=True)
    assert [[row.name for row in item.changes] for item in plan.distinct_changes] == [
        ["policy/refunds"],
        ["notes/cy"],
        ["notes/ada", "notes/ben"],
        ["notes/dee"],
    ]
    apply_repair(client, plan.choose({"notes/ben": "skip", "notes/dee": "skip"}), reason="test")
    later = start(guessed)
    assert {row.text for row in later.decided if row.by == "person"} == {FAQ, FUSED, TOLD}
    assert {row.action for row in plan_repair(client, later).changes} == {"skip"}


def test_a_person_rejects_edits_and_accepts_at_a_terminal(guessed, server, capsys, monkeypatch):
    client = guessed.client

    def repair(*options, typed=""):
        monkeypatch.setattr("sys.stdin", Terminal(typed))
        command = ["memory", "repair", "ada", "--text", WORDS, "--statement", RIGHT, *options]
        run(["--url", server.url, "--namespace", client.namespace, *command, "--reason", "test"])
        return capsys.readouterr()

    preview = repair("--dry-run").out
    assert "the same in 1 other memory: notes/ben" in preview
    assert TOLD in preview
    assert "changed 0 memories" in repair("--yes").out
    assert "Change 5 memories, and confirm the guesses?" in repair(typed="n\n").err
    assert ({name: guessed.get(name) for name in NOTES}, start(guessed).verdicts) == (NOTES, {})

    honest_id = re.search(r"guess (\w+): Is owed", preview)[1]
    note_id = re.search(rf"text (\w+)\n    - {NOTE}", preview)[1]
    out = repair(typed=f"e\n{note_id}\nKeeps receipts.\nr\ntypo\nr\n{honest_id}\ny\n").out
    assert "a search finds it in 0 memories and 2 threads" in out
    assert [guessed.get(name) for name in NOTES] == [
        "Lives in Bern. Keeps receipts.",
        "Keeps receipts. Lives in Oslo.",
        RIGHT,
        HONEST,
    ]
    plan = plan_repair(client, start(guessed), statement=RIGHT)
    assert [row.status for row in correct_threads(guessed.graph, ["ben"], plan)] == ["corrected"]


def test_a_memory_that_the_repair_of_another_fact_edited_is_judged(guessed, client):
    other = trace(client, "Bern", memory="notes/ada")
    apply_repair(client, plan_repair(client, other, "Graz"), reason="moved")
    plan = plan_repair(client, start(guessed, judge=erring), with_guesses=True)
    apply_repair(client, plan, reason="test")
    assert guessed.get("notes/ada") == "Lives in Graz."
