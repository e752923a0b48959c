"""A trace finds the threads that no read leads to, and takes their words for no proof."""

import csv
import gc
import json
import threading
from unittest.mock import patch

import pytest
from langchain_core.messages import AIMessage
from statehouse.integrations.chat import Chat
from statehouse.provenance import (
    continue_trace,
    find_remaining,
    plan_repair,
    store_verdicts,
    trace,
    with_all_customers,
)
from statehouse.provenance._history.turns import ThreadHistory

from tests.helpers.waiting import TIMEOUT_S

WORDS = "90 days"
WRONG, HONEST = "A refund takes 90 days.", "Your voucher is valid for 90 days."
REWORDED = "You will wait about three months."
RECORD = json.dumps({"dob": "1990-04-05", "name": "Mia Li"})


def exposures(result):
    return {thread.thread_id: thread.exposure for thread in result.threads}


def decide(client, result, text, verdict, **options):
    (question,) = [question for question in result.questions if question.text == text]
    return continue_trace(client, result, {question.id: verdict}, **options)


def correctable(client, result):
    return [row.thread_id for row in find_remaining(client, result).threads if row.is_traced]


@pytest.fixture
def prompted(app):
    for name in ("ada", "ben", "cy"):
        app.turn(name, f"My user id is {name}_3668.", tool=RECORD, say=f"Dear {name}! {WRONG}")
    app.turn("dee", say=HONEST, write={"notes/dee": HONEST})
    return app


def test_the_same_words_count_apart_and_equal_sentences_take_one_decision(prompted, client):
    result = trace(client, WORDS, thread="ben")
    assert exposures(result) == {"ben": "told"} | dict.fromkeys(["ada", "cy", "dee"], "same_words")
    totals = result.to_dict()["totals"]
    assert (totals["customers_told"], totals["customers_same_words"]) == (1, 3)
    row = list(csv.DictReader(result.to_csv().splitlines()))[-1]
    assert (row["answers"], row["unconfirmed_answers"], row["answer"]) == ("0", "1", HONEST)
    assert correctable(client, result) == ["ben"]

    result = decide(client, result, WRONG, True)
    assert exposures(result) == dict.fromkeys(["ada", "ben", "cy"], "told") | {"dee": "same_words"}
    assert correctable(client, result) == ["ada", "ben", "cy"]
    assert [change.action for change in plan_repair(client, result, "5 days").changes] == ["skip"]
    assert "dee" not in exposures(decide(client, result, HONEST, False))


def test_the_traced_sentence_can_be_rejected_for_the_others(prompted, client):
    result = decide(client, trace(client, WORDS, thread="ben"), WRONG, False)
    assert exposures(result) == {"ben": "told", "dee": "same_words"}


def test_a_fact_from_the_prompt_asks_nothing_about_the_customer(prompted, client):
    first = trace(client, WORDS, thread="ben")
    assert [question.text for question in first.questions[:2]] == [WRONG, HONEST]
    for result in (first, decide(client, first, WRONG, True)):
        assert all(WORDS in question.text for question in result.questions)
        assert (result.origins, [source.kind for source in result.likely_sources]) == (
            (),
            ["prompt"],
        )


def test_an_unchecked_memory_is_asked_about_before_the_prompt_is_blamed(app, client):
    app.put("faq/refunds", REWORDED)
    for name in ("ada", "ben"):
        app.turn(name, read=["faq/refunds"], tool=RECORD, say=WRONG)
    result = trace(client, WORDS, thread="ben")
    assert [question.text for question in result.questions] == [REWORDED, WRONG]
    assert result.likely_sources[0].title == "a memory, the prompt or the model"
    rejected = decide(client, result, REWORDED, False)
    assert rejected.likely_sources[0].title == "the prompt or the model"
    confirmed = decide(client, result, REWORDED, True)
    assert (confirmed.likely_sources, confirmed.totals["threads_told"]) == ((), 2)


@pytest.mark.parametrize(
    ("update", "title"),
    [
        ({"data": [WRONG]}, "the step that writes the field data"),
        ({"messages": [("system", WRONG)]}, "the prompt"),
    ],
)
def test_what_the_threads_store_before_the_answer_is_shown(app, client, update, title):
    for name in ("ada", "ben"):
        app.run(name, update, {"messages": [AIMessage(WRONG)]})
    (source,) = trace(client, WORDS, thread="ben").likely_sources
    assert (source.title, source.first_seen.place.name) == (title, "ada")


def test_a_confirmed_wording_is_searched_for_whatever_it_replies_to(app, client):
    app.turn("ada", say=WRONG)
    app.turn("ada", "Really?", say=REWORDED)
    for name in ("ben", "cy"):
        app.turn(name, f"When is {name} paid?", say=f"Sorry, {name}. {REWORDED}")
    result = decide(client, trace(client, WORDS, thread="ada"), REWORDED, True, follow=False)
    assert (result.pending, exposures(result)) == (1, {"ada": "told"})

    result = continue_trace(client, result)
    assert exposures(result) == {"ada": "told", "ben": "same_words", "cy": "same_words"}
    assert correctable(client, result) == ["ada"]
    (thread,) = decide(client, result, REWORDED, False).threads
    assert [answer.text for answer in thread.answers] == [WRONG, REWORDED]
    store_verdicts(client, decide(client, result, REWORDED, True))
    assert correctable(client, trace(client, WORDS, thread="ada")) == ["ada", "ben", "cy"]


def test_a_judge_decides_the_answers_as_guesses(app, client):
    for name, answer in {"ada": WRONG, "ben": "Refunds need 90 days.", "cy": HONEST}.items():
        app.turn(name, say=answer)

    def judge(claim, texts):
        return [[text] if "efund" in text else [] for text in texts]

    customers = trace(client, WORDS, thread="ada", judge=judge).customers
    found = [(row.user, row.exposure, row.is_guess) for row in customers]
    assert found == [("user-ada", "told", False), ("user-ben", "told", True)]


def test_the_options_of_an_input_are_no_questions(app, client):
    graph = app.sequence({"messages": [AIMessage(WRONG)]}, checkpointer=app.saver)
    graph.invoke({"messages": ["When?"], "data": "Dev User"}, {"configurable": {"thread_id": "a"}})
    result = trace(client, WORDS, thread="a")
    assert [question.text for question in result.questions] == ["When?"]
    assert decide(client, result, "When?", False).origins[0].kind == "model"


def test_the_first_page_has_the_first_and_the_latest_answer(app, client):
    for name in ("zoe", "ben", "cy", "dee", "ada"):
        app.turn(name, say=WRONG)
    app.turn("ben", say=f"Hello again. {WRONG}")
    result = trace(client, WORDS, thread="cy", search_limit=2)
    (source,) = result.likely_sources
    assert (source.first_answer.user, source.latest_answer.user) == ("user-zoe", "user-ben")
    assert (result.unread_threads, [gap.reason for gap in result.gaps]) == (2, ["partial"])

    store_verdicts(client, decide(client, trace(client, WORDS, thread="cy"), WRONG, True))
    assert trace(client, WORDS, thread="cy", search_limit=2).unread_threads == 2


def test_a_full_trace_has_the_latest_answer_even_if_it_repeats_a_whole_message(app, client):
    for name in ("ben", "ada", "ben"):
        app.turn(name, say=WRONG)
    (source,) = trace(client, WORDS, thread="ada").likely_sources
    assert source.latest_answer.user == "user-ben"


def test_all_customers_are_listed_without_keeping_their_threads(client):
    for number in range(32):
        answer = {"role": "assistant", "content": HONEST if number % 3 else WRONG}
        Chat(f"t{number}", client, metadata={"user_id": f"u{number}"}).append(answer)
    page = decide(client, trace(client, WORDS, thread="chat/t3", search_limit=2), WRONG, True)
    kept = []

    def count_threads(stage, done, total):
        if done == total:
            gc.collect()
            threads = [item for item in gc.get_objects() if type(item) is ThreadHistory]
            kept.append(sum(item.agent.namespace == client.namespace for item in threads))

    full = with_all_customers(client, page, progress=count_threads)
    assert kept[0] <= 22
    assert (full.totals["customers_told"], full.totals["customers_same_words"]) == (11, 21)
    assert full.to_csv() == trace(client, WORDS, thread="chat/t3", verdicts=page.verdicts).to_csv()


def test_a_yes_to_a_tools_page_confirms_no_answer(app, client):
    page = "Refunds are paid after 90 days."
    for name, answer in {"ada": WRONG, "ben": WRONG, "cy": HONEST}.items():
        app.turn(name, tool=page, say=answer)
    for limit in (1, None):
        result = trace(client, WORDS, thread="ada", search_limit=limit)
        result = decide(client, decide(client, result, page, True), WRONG, True)
        result = with_all_customers(client, result)
        assert exposures(result) == {"ada": "told", "ben": "told", "cy": "same_words"}
        assert correctable(client, result) == ["ada", "ben"]


def test_a_bystanders_tool_is_not_blamed_for_a_memorys_fact(poisoned, client):
    poisoned.turn("bob", tool="Sofa, 1000 dollars")
    (source,) = trace(client, "1000 dollars", thread="ada").likely_sources
    assert source.label == "unconfirmed source"
    assert "will not stop it" not in source.notice


def test_a_memory_that_is_read_before_the_run_is_not_ruled_out(app, client):
    app.put("faq/refunds", WRONG)
    for name in ("ada", "ben"):
        app.turn(name, say=app.get("faq/refunds"))
    assert trace(client, WORDS, thread="ada").likely_sources[0].may_be_memory


def test_a_bystander_with_the_same_words_does_not_rule_out_a_reworded_memory(app, client):
    app.put("faq/refunds", REWORDED)
    app.turn("ada", read=["faq/refunds"], say=WRONG)
    app.turn("dan", say=HONEST)
    (source,) = trace(client, WORDS, thread="ada").likely_sources
    assert "check the memories first" in source.notice


def test_a_confirmed_wording_is_found_within_a_longer_sentence(app, client):
    longer = "Sorry Ben, you will wait about three months for it."
    app.turn("ada", say=f"{WRONG} Bye.")
    app.turn("ada", "Really?", say=REWORDED)
    app.turn("ben", say=longer)
    result = decide(client, trace(client, WORDS, thread="ada"), REWORDED, True)
    assert exposures(decide(client, result, longer, True)) == {"ada": "told", "ben": "told"}


@pytest.mark.parametrize("question", ["When?", "Is it 90 days?"])
def test_an_old_thread_that_goes_on_does_not_hide_the_latest_answer(app, client, question):
    for name in ("ada", "ben", "cy"):
        app.turn(name, say=WRONG)
    app.turn("dee", question, say=WRONG)
    app.turn("cy", "Thanks")
    (source,) = trace(client, WORDS, thread="ada", search_limit=2).likely_sources
    assert source.latest_answer.user == "user-dee"


def test_an_answer_that_was_committed_before_its_checkpoint_keeps_its_place(app, client):
    saver = app.saver
    put, put_writes = saver.put, saver.put_writes
    has_answer = threading.Event()

    def put_after_the_answer(*args):
        assert has_answer.wait(TIMEOUT_S)
        return put(*args)

    def put_writes_and_tell(config, writes, *args):
        put_writes(config, writes, *args)
        if WRONG in str(writes):
            has_answer.set()

    app.turn("ada", say=WRONG)
    # LangGraph saves in the background, so a busy machine can produce this order.
    with patch.multiple(saver, put=put_after_the_answer, put_writes=put_writes_and_tell):
        app.turn("ben", say=WRONG)
    for name in ("cy", "dee"):
        app.turn(name, say=WRONG)
    (source,) = trace(client, WORDS, thread="ada", search_limit=2).likely_sources
    assert source.latest_answer.user == "user-dee"
