"""A person or a judge is asked about whole texts, in their context."""

import pytest
from langchain_core.messages import AIMessage, ToolMessage
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT, set_answer_tools
from statehouse.provenance import (
    apply_repair,
    continue_trace,
    find_remaining,
    plan_repair,
    store_verdicts,
    trace,
)

from statehouse import InvalidRequestError

WORDS, CLAIM = "dishwasher safe", "The jug is dishwasher safe."
JUG, BASKET, YES = "Can the jug go in?", "Can the basket go in?", "Yes, it can."


@pytest.fixture
def shop(app):
    app.put("faq/jug", CLAIM)
    app.turn("ada", "How do I clean the jug?", read=["faq/jug"], say=CLAIM)
    return app


def start(app, **options):
    return trace(app.client, WORDS, thread="ada", **options)


def about(result, name):
    (question,) = [row for row in result.questions if row.place.name == name]
    return question


def told(result):
    return [row.thread_id for row in result.threads if row.exposure == "told"]


def remaining_threads(app, result):
    return [row.thread_id for row in find_remaining(app.client, result).threads]


def traced_threads(app, result):
    return [row.thread_id for row in find_remaining(app.client, result).threads if row.is_traced]


@pytest.mark.parametrize("yes", [YES, "Ja, das geht.", "はい、できます。", "The top rack is fine."])
def test_the_same_short_answer_is_decided_for_each_question(shop, yes):
    shop.turn("ben", JUG, read=["faq/jug"], say=yes)
    shop.turn("cy", BASKET, read=["faq/jug"], say=yes)
    result = start(shop)
    assert {(row.replies_to, row.text) for row in result.questions} == {(JUG, yes), (BASKET, yes)}

    result = continue_trace(shop.client, result, {about(result, "ben").id: True})
    assert told(result) == traced_threads(shop, result) == ["ada", "ben"]
    result = continue_trace(shop.client, result, about(result, "cy").verdicts())
    assert told(result) == remaining_threads(shop, result) == ["ada", "ben"]
    assert (result.questions, result.counts.unchecked) == ((), 0)
    assert plan_repair(shop.client, result, statement="No.").rewriter.corrected(yes) == "No."


def test_an_equal_answer_in_content_blocks_is_not_offered_for_correction(shop):
    for name, question in (("ben", JUG), ("cy", BASKET)):
        shop.turn(name, question, read=["faq/jug"], say=[{"type": "text", "text": YES}])
    result = start(shop)
    result = continue_trace(shop.client, result, {about(result, "ben").id: True})
    assert traced_threads(shop, result) == ["ada", "ben"]


def test_state_that_was_confirmed_in_an_earlier_turn_is_offered_for_correction(shop):
    summary = "The jug survives the top rack."

    def answer(state):
        shop.get("faq/jug")
        return {"messages": [AIMessage("Okay")]} | ({} if "data" in state else {"data": summary})

    shop.run("ben", answer).invoke({"messages": ["Bye"]}, {"configurable": {"thread_id": "ben"}})
    result = start(shop)
    verdicts = {row.id: row.text == summary for row in result.questions}
    assert traced_threads(shop, continue_trace(shop.client, result, verdicts)) == ["ada", "ben"]


def test_the_final_search_lists_a_confirmed_sentence_in_another_context(shop):
    reworded = "The jug survives the top rack."
    shop.turn("ben", JUG, read=["faq/jug"], say=reworded)
    shop.turn("cy", "Any tips?", say=reworded, write={"notes/cy": f"Any tips? {reworded}"})
    result = start(shop)
    result = continue_trace(shop.client, result, {about(result, "ben").id: True})
    remaining = find_remaining(shop.client, result)
    assert [row.name for row in remaining.memories] == ["faq/jug", "notes/cy"]
    assert [row.thread_id for row in remaining.threads if not row.is_traced] == ["cy"]


def test_a_confirmed_answer_stays_told_if_a_note_with_its_text_is_rejected(shop):
    shop.turn("ben", JUG, read=["faq/jug"], say=YES)
    shop.turn("cy", BASKET, read=["faq/jug"], write={"notes/cy": YES})
    result = start(shop)
    verdicts = {about(result, "ben").id: True, about(result, "notes/cy").id: False}
    result = continue_trace(shop.client, result, verdicts)
    assert told(result) == remaining_threads(shop, result) == ["ada", "ben"]


def test_the_same_short_email_is_decided_for_each_question(shop):
    def draft(_):
        shop.get("faq/jug")
        call = {"id": "1", "name": "email", "args": {"body": YES}}
        return {"messages": [AIMessage("", tool_calls=[call])]}

    set_answer_tools(shop.client, ["email"])
    sent = {"messages": [ToolMessage("Sent", tool_call_id="1", name="email")]}
    graph = shop.sequence(draft, sent, checkpointer=shop.saver, store=shop.store)
    for name, question in (("ben", JUG), ("cy", BASKET)):
        graph.invoke({"messages": [question]}, {"configurable": {"thread_id": name}})
    result = start(shop)
    verdicts = {row.id: row.replies_to == JUG for row in result.questions if row.text == YES}
    assert told(continue_trace(shop.client, result, verdicts)) == ["ada", "ben"]


def test_the_same_answer_in_a_field_is_decided_for_each_question(shop):
    entries = {"jug": {"q": JUG, "a": YES}, "basket": {"q": BASKET, "a": YES}}

    def write(_):
        shop.get("faq/jug")
        for key, entry in entries.items():
            shop.store.put(("answers",), key, entry)

    def judge(_claim, texts):
        return [[YES] if JUG in text else [text] if text == CLAIM else [] for text in texts]

    shop.run("job", write)
    assert {row.name for row in start(shop, judge=judge).copies} == {"faq/jug", "answers/jug"}

    result = start(shop)
    question = about(result, "answers/jug")
    wrong = [row.id for row in question.sentences if row.text == YES]
    result = continue_trace(shop.client, result, question.verdicts(wrong))
    plan = plan_repair(shop.client, result, statement="No.")
    assert [row.name for row in plan.changes] == ["answers/jug", "faq/jug"]
    assert [row["a"] for row in plan.rewriter.corrected(list(entries.values()))] == ["No.", YES]


def test_a_judge_gets_the_message_that_an_answer_replies_to(shop):
    def judge(_claim, texts):
        return [[text] if text == CLAIM or text.replies_to == JUG else [] for text in texts]

    shop.turn("ben", JUG, read=["faq/jug"], say=YES)
    shop.turn("cy", BASKET, read=["faq/jug"], say=YES)
    assert told(start(shop, judge=judge)) == ["ada", "ben"]


def test_only_a_persons_no_hides_a_memory_with_the_words_from_the_final_search(shop):
    shop.put("faq/jug", "All parts are dishwasher safe.")
    result = start(shop, judge=lambda _claim, texts: [[] for _ in texts])
    (guess,) = [row for row in result.decided if row.text.startswith("All parts")]
    assert (guess.by, guess.states) == ("judge", False)
    assert [row.name for row in find_remaining(shop.client, result).memories] == ["faq/jug"]
    result = continue_trace(shop.client, result, {guess.id: False})
    assert find_remaining(shop.client, result).memories == ()


def test_only_a_persons_no_hides_a_thread_with_the_words_from_the_final_search(shop):
    shop.turn("ben", JUG, read=["faq/jug"], say="All parts are dishwasher safe.")
    result = start(shop, judge=lambda _claim, texts: [[] for _ in texts])
    assert remaining_threads(shop, result) == ["ada", "ben"]
    assert traced_threads(shop, result) == ["ada"]
    (guess,) = [row for row in result.decided if row.text.startswith("All parts")]
    result = continue_trace(shop.client, result, {guess.id: False})
    assert remaining_threads(shop, result) == ["ada"]


def test_a_thread_that_no_read_leads_to_is_counted_apart(shop):
    shop.turn("ben", JUG, say=CLAIM)
    result = start(shop)
    assert (told(result), result.gaps) == (["ada"], ())
    assert result.totals["threads_same_words"] == 1
    assert remaining_threads(shop, result) == ["ada", "ben"]


@pytest.mark.parametrize("content", [YES, [{"type": "text", "text": YES}]])
def test_a_message_in_another_field_is_shown_without_its_metadata(shop, content):
    def draft(_):
        shop.get("faq/jug")
        metadata = {"model_name": "gpt-5", "finish_reason": "stop", "system_fingerprint": "fp_1"}
        return {"data": AIMessage(content, id="run-1", name="desk", response_metadata=metadata)}

    shop.run("ben", draft)
    assert {row.text for row in start(shop).questions} == {"Hello", YES}


@pytest.mark.parametrize("yes", [YES, "Ja, das geht."])
def test_a_true_note_with_the_same_pronoun_is_not_repaired(shop, yes):
    for name, question in (("ben", JUG), ("cy", BASKET)):
        shop.turn(name, read=["faq/jug"], write={f"notes/{name}": f"{question} {yes}"})
    result = start(shop)
    note = about(result, "notes/ben")
    result = continue_trace(shop.client, result, note.verdicts([note.sentences[1].id]))
    assert [row.name for row in plan_repair(shop.client, result).changes] == [
        "faq/jug",
        "notes/ben",
    ]


def test_one_yes_settles_the_same_sentence_in_each_customers_note(shop):
    copy = "Puts the jug on the top rack."
    for name in ("ben", "cy"):
        shop.turn(name, read=["faq/jug"], write={f"notes/{name}": f"Is called {name}. {copy}"})
    result = start(shop)
    note = about(result, "notes/ben")
    result = continue_trace(shop.client, result, note.verdicts([note.sentences[1].id]))
    assert [row.name for row in result.copies] == ["faq/jug", "notes/ben", "notes/cy"]


def test_a_yes_to_a_memory_counts_for_the_answers_that_repeat_it(shop):
    reworded = "The jug survives the top rack."
    shop.turn("job", read=["faq/jug"], write={"faq/care": reworded})
    for name in ("ben", "cy"):
        shop.turn(name, f"I am {name}. Any tips?", read=["faq/care"], say=f"Hello! {reworded}")
    result = start(shop)
    result = continue_trace(shop.client, result, {about(result, "faq/care").id: True})
    assert told(result) == traced_threads(shop, result) == ["ada", "ben", "cy"]
    assert not any(row.is_uncertain for row in result.threads)

    # Nobody has read these answers yet, so each can still be rejected.
    (answer,) = [row for row in result.questions if row.replies_to.startswith("I am cy")]
    assert told(continue_trace(shop.client, result, answer.verdicts())) == ["ada", "ben"]


@pytest.mark.parametrize("yes", [YES, "Ja, das geht.", "はい、できます。"])
def test_a_yes_to_a_short_note_does_not_count_for_an_equal_answer(shop, yes):
    shop.turn("ben", JUG, read=["faq/jug"], write={"notes/ben": yes})
    shop.turn("cy", BASKET, read=["faq/jug"], say=yes)
    result = start(shop)
    result = continue_trace(shop.client, result, {about(result, "notes/ben").id: True})
    assert told(result) == ["ada"]


def test_an_equal_reply_is_uncertain_unless_its_turn_read_the_confirmed_memory(shop):
    yes = "Yes, that is no problem at all."
    shop.turn("ben", JUG, read=["faq/jug"], write={"notes/ben": yes})
    shop.turn("cy", BASKET, read=["faq/jug"], say=yes)
    shop.turn("di", BASKET, read=["faq/jug"], write={"notes/di": {"q": BASKET, "a": yes}})
    shop.turn("ed", JUG, read=["notes/ben"], write={"notes/ed": {"q": JUG, "a": yes}}, say=yes)
    result = start(shop)
    result = continue_trace(shop.client, result, {about(result, "notes/ben").id: True})

    apply_repair(shop.client, plan_repair(shop.client, result), reason="test")
    unchanged = []
    for copy in result.copies:
        if shop.client.get_state(copy.agent_id, copy.key).version == copy.version:
            unchanged.append(copy.name)
    assert unchanged == ["notes/di"]
    assert [row.thread_id for row in result.threads if row.is_uncertain] == ["cy"]


def test_what_follows_from_the_claim_is_preselected_and_repaired(shop):
    note = f"Lives in Bern. {CLAIM} So no sponge is needed. Pays by card."
    shop.turn("ben", read=["faq/jug"], write={"notes/ben": note})
    result = start(shop)
    question = result.questions[0]
    assert (question.text, question.is_confirmed) == (note, True)
    assert [row.is_suggested for row in question.sentences] == [False, True, True, False]
    assert list(question.verdicts().values()) == [False] * 3  # A no leaves what is known.
    with pytest.raises(InvalidRequestError):
        question.verdicts([question.id])

    result = continue_trace(shop.client, result, {question.id: True})
    apply_repair(shop.client, plan_repair(shop.client, result), reason="test")
    assert shop.get("notes/ben") == "Lives in Bern. Pays by card."


def test_labels_are_not_asked_about_unless_they_say_something(shop):
    def write(_):
        shop.get("faq/jug")
        labels = {"tags": "clean wash jug basket descale", "topic": "cleaning", "user_id": "u1"}
        shop.store.put(("notes",), "plain", {"text": "Owns a fan.", **labels})
        shop.store.put(("notes",), "words", {"tags": [WORDS]})
        shop.store.put(("notes",), "sentence", {"topic": "Top rack works."})

    shop.run("ben", write)
    asked = {row.text for row in start(shop).questions if row.place.name.startswith("notes/")}
    assert asked == {"Owns a fan.", WORDS, "Top rack works."}


@pytest.mark.parametrize(("line", "count"), [("line", 2), (WORDS, 1)])
def test_thousands_of_sentences_are_one_item_that_a_repair_does_not_drop(shop, line, count):
    log = "".join(f"\n{line} {number}" for number in range(3000))
    shop.turn("ben", read=["faq/jug"], write={"notes/ben": CLAIM + log})
    result = start(shop)
    question = about(result, "notes/ben")
    assert len(question.sentences) == count

    verdicts = question.verdicts(row.id for row in question.sentences)
    result = continue_trace(shop.client, result, verdicts)
    apply_repair(shop.client, plan_repair(shop.client, result, statement="No."), reason="test")
    assert shop.get("notes/ben").endswith(log)
    assert [row.name for row in find_remaining(shop.client, result).memories] == ["notes/ben"]


def test_a_text_is_rewritten_as_a_whole_unless_it_has_changed(shop):
    shop.put("faq/jug", f"{CLAIM} Use the top rack.")
    result = start(shop)
    (text,) = plan_repair(shop.client, result, statement="No.").changes[0].texts
    assert (text.old, text.new) == (f"{CLAIM} Use the top rack.", "No. Use the top rack.")
    edits = {"faq/jug": {text.id: "Wash by hand."}}
    (change,) = plan_repair(shop.client, result, edits=edits).changes
    assert change.after == {"text": "Wash by hand."}

    shop.put("faq/jug", f"{text.old} Lids cost $5.")
    with pytest.raises(InvalidRequestError, match="no longer"):
        plan_repair(shop.client, result, edits=edits)


def test_more_verdicts_than_fit_into_one_value_are_stored(shop):
    verdicts = {f"{number:032x}": False for number in range(30_000)}
    store_verdicts(shop.client, start(shop, verdicts=verdicts))
    key = shop.client.scan_prefix(SETTINGS_AGENT, "traces/verdicts/", limit=1)[0].key
    shop.client.put(SETTINGS_AGENT, f"{key}-invalid", {"person": [1], "judge": {"a": 1}})
    assert start(shop).verdicts == verdicts
