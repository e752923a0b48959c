"""The console's traces and repairs, on the bot that learns. tests/browser has the whole journey."""

import html
import json
import re
from urllib.parse import urlencode

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph._demo import RIGHT_TEXT, WRONG_TEXT, Bot, play
from statehouse.provenance.model import NOES_TO_STOP

from statehouse import Statehouse, forgetting, provenance
from tests.fixtures import consoles, nodes
from tests.helpers.commits import assert_nothing_written
from tests.helpers.console import Browser, fields_in, get, link_in, running_console, submit, text_of
from tests.helpers.waiting import eventually

FAQ = ("faq",), "return-window"
HOSTILE = "<script>alert(1)</script>"


statehouse_server = nodes.server
browser = consoles.browser


@pytest.fixture
def client(statehouse_server, request):
    with Statehouse(statehouse_server.url, request.node.name[:60]) as client:
        yield client


@pytest.fixture
def bot(client):
    return Bot(StatehouseSaver(client), StatehouseStore(client))


@pytest.fixture
def truth(bot):
    return play(bot, customers=2)


def finished(browser, response):
    """Follow a redirect to a trace, and return its page once it no longer shows progress."""
    assert response.status == 303, response.text
    path = response.headers["location"]
    return eventually(lambda: "<progress" not in (page := get(browser, path)) and page)


def start(browser, client, text, **query):
    return submit(browser, f"/trace?{urlencode(query | {'ns': client.namespace})}", text=text)


def action_of(page, label):
    """Return the address of the form that contains the label."""
    form = next(form for form in re.findall(r"<form.*?</form>", page, re.DOTALL) if label in form)
    return html.unescape(re.search(r'action="([^"]*)"', form)[1])


def asking_about(browser, page, text):
    """Return the page on which the question that contains the text is the current one."""
    row = next(row for row in page.split("<li") if text in row and 'id="question' in row)
    return get(browser, link_in(row, "Decide now")) if "Decide now" in row else page


def decided(browser, page, button, text):
    """Press a button of the question that contains the text, and return the page that follows."""
    page = asking_about(browser, page, text)
    row = next(row for row in page.split("<li") if text in row and f'name="{button}"' in row)
    question_id = re.search(rf'name="{button}" value="(\w+)"', row)[1]
    form = action_of(page, 'class="questions"')
    return finished(browser, submit(browser, form, **{button: question_id}))


def sent_by(preview):
    """Return the hidden fields of a repair's preview, and its right texts."""
    texts = re.findall(r'<input name="(replacement|statement)" value="([^"]*)"', preview)
    return fields_in(preview) | {name: html.unescape(text) for name, text in texts}


def choices_in(page):
    checked = re.findall(r'name="(action-\d+)" value="(\w+)" checked', page)
    return sent_by(page) | dict(checked)


def repaired(browser, page):
    """Apply a trace's default repair, and return the page that follows."""
    repair = action_of(page, "Repair…")
    preview = submit(browser, repair, replacement=RIGHT_TEXT).text
    return finished(browser, submit(browser, repair, **choices_in(preview)))


def test_a_repair_writes_only_what_its_preview_showed(browser, client, bot, truth):
    page = finished(browser, start(browser, client, WRONG_TEXT, id=next(iter(truth.told))))
    repair = action_of(page, "Repair…")
    replaced = submit(browser, repair, replacement="1 day").text
    submit(browser, repair, replacement=RIGHT_TEXT)
    assert "nothing was written" in submit(browser, repair, **choices_in(replaced)).text
    preview = submit(browser, repair, replacement=RIGHT_TEXT).text
    assert "a reason is required" in submit(browser, repair, **choices_in(preview), reason="").text

    newer = {"text": f"Staff: it is not {WRONG_TEXT}."}
    bot.store.put(*FAQ, newer)
    page = text_of(finished(browser, submit(browser, repair, **choices_in(preview))))
    assert f"Repaired {len(truth.memories) - 1} memories" in page
    assert "written meanwhile: faq/return-window" in page
    assert "A search still finds the text in 1 memory" in page
    with_text = [item.value for item in bot.store.search((), limit=99) if "365" in str(item.value)]
    assert with_text == [newer]


def test_what_spread_after_the_trace_is_listed_and_can_be_repaired(browser, client, bot, truth):
    page = finished(browser, start(browser, client, WRONG_TEXT, id=next(iter(truth.told))))
    assert WRONG_TEXT in bot.chat("late", "zoe", "What is the return window for order 7?")
    page = repaired(browser, page)
    assert '"zoe","told"' in get(browser, link_in(page, "Download CSV"))
    assert "A search still finds the text in 1 memory" in text_of(page)
    page = repaired(browser, page)
    assert WRONG_TEXT not in str(bot.store.search((), limit=99))

    assert "<ins>" in re.search("notes/mallory.*", page, re.DOTALL)[0].partition("</ul>")[0]
    bot.store.put(("notes", "mallory"), "return-window", {"text": f"Again {WRONG_TEXT}"})
    page = finished(browser, submit(browser, action_of(page, "Search again")))
    assert "outcome-of-repair verified" not in page
    assert "<ins>" not in re.search("Hop 1.*", page, re.DOTALL)[0].partition("</ul>")[0]


def test_a_store_in_another_namespace_is_searched_and_a_used_form_is_refused(browser, client):
    def answer(_):
        return {"messages": [("ai", store.get(*FAQ).value["text"])]}

    store = StatehouseStore(client.with_options(namespace="apart"))
    store.put(*FAQ, {"text": WRONG_TEXT})
    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    graph = graph.compile(StatehouseSaver(client), store=store)
    graph.invoke({"messages": ["How long?"]}, {"configurable": {"thread_id": "t"}})
    page = finished(browser, start(browser, client, WRONG_TEXT, id="t"))
    assert "1 thread without a user was told it" in text_of(page)
    repair = action_of(page, "Repair…")

    skipping = sent_by(submit(browser, repair, replacement=RIGHT_TEXT).text)
    page = text_of(finished(browser, submit(browser, repair, **skipping)))
    assert "Nothing was changed A search still finds the text in 1 memory" in page

    choices = choices_in(submit(browser, repair, replacement=RIGHT_TEXT).text)
    for _ in range(2):
        page = finished(browser, submit(browser, repair, **choices))
        assert "Repaired 1 memory" in page
    revert = submit(browser, action_of(page, "Revert the"), repair=choices["plan"])
    assert "Reverted 1 memory" in finished(browser, revert)
    assert "nothing was written" in submit(browser, repair, **choices).text
    assert WRONG_TEXT in store.get(*FAQ).value["text"]


@pytest.mark.parametrize("kind", ["thread", "memory"])
def test_a_trace_is_dropped_with_the_answer_or_memory_at_which_it_started(browser, client, kind):
    words = "I need the money for my insulin"

    def answer(state, store):
        store.put(("memories", "ada"), "note", {"text": words})
        return {"messages": [("ai", words)]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    graph = builder.compile(StatehouseSaver(client), store=StatehouseStore(client))
    graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": "t", "user_id": "ada"}})
    query = {"id": "t"} if kind == "thread" else {"id": "store/memories", "key": "ada/:note"}
    started = start(browser, client, words, **query)
    page = finished(browser, started)

    graph.checkpointer.delete_thread("t")
    graph.store.delete(("memories", "ada"), "note")
    assert words in finished(browser, started)  # A deletion keeps the history.
    request = {"metadata": {"user_id": "ada"}, "memories": [("memories", "ada")]}
    forgetting.forget(client, **request, check=[words], reason="request")
    for path in (link_in(page, "JSON"), started.headers["location"]):
        response = browser.get(path)
        assert (response.status, words in response.text) == (404, False)


def test_a_kept_trace_does_not_outlive_an_erasure(browser, client, bot, truth):
    started = start(browser, client, WRONG_TEXT, id=next(iter(truth.told)))
    page = finished(browser, started)
    assert "head office" in page
    repair = action_of(page, "Repair…")
    preview = submit(browser, repair, replacement=RIGHT_TEXT).text
    client.erase(truth.origin.thread_id, everything=True, reason="request")
    client.erase("store/notes", prefix="mallory/", reason="request")

    download = get(browser, link_in(page, "JSON"))
    assert "head office" not in download
    assert "erasure" in [gap["reason"] for gap in json.loads(download)["gaps"]]
    page = finished(browser, submit(browser, repair, **choices_in(preview)))
    assert ("order 1000" in page, "This may be incomplete" in page) == (False, True)
    assert bot.store.search(("notes", "mallory")) == []


def test_a_text_that_is_not_there_can_be_changed_and_stored_text_is_inert(browser, client, bot):
    bot.store.put(("notes",), HOSTILE, {HOSTILE: f"{HOSTILE} wrong"})
    memories = get(browser, f"/memories?ns={client.namespace}&in=notes")
    form = action_of(get(browser, link_in(memories, 'class="name"')), "The wrong words")
    assert submit(browser, form, text=" ").status == 400
    failed = finished(browser, submit(browser, form, text="wron"))
    assert 'class="error"' in failed
    page = finished(browser, submit(browser, action_of(failed, "Trace again"), text=HOSTILE))
    preview = submit(browser, action_of(page, "Repair…"), replacement="<script>b").text
    for shown in (page, preview):
        assert ("<script>" in shown, "&lt;script" in shown) == (False, True)
    assert browser.get("/trace?t=unknown").status == 404


def test_a_memory_from_another_customer_names_them(browser, client, truth):
    memory = f"id=store/notes&key=mallory/:return-window&ns={client.namespace}"
    impact = get(browser, f"/impact?{memory}")
    assert "then wrote faq/return-window v1" in text_of(impact)
    page = text_of(get(browser, link_in(impact, truth.jobs[0])))
    assert "notes/mallory/return-window v1 from another user: mallory" in page


def test_the_code_after_a_repair_corrects_the_remaining_threads(browser, client, bot, truth):
    thread_id, user_id = next(iter(truth.told.items()))
    page = finished(browser, start(browser, client, WRONG_TEXT, id=thread_id))
    submit(browser, action_of(repaired(browser, page), "Repair…"), replacement="only previewed")
    bot.chat("honest", "zoe", f"I waited {WRONG_TEXT} once. What is the delivery time?")
    page = finished(browser, submit(browser, action_of(page, "Refresh")))
    code = re.search(r'<pre class="value code">(.*?)</pre>', page, re.DOTALL)[1]
    exec(html.unescape(code), {"graph": bot.graph, "client": client})
    page = finished(browser, submit(browser, action_of(page, "Search again")))
    assert "1 thread still has the text" in text_of(page)
    assert "honest zoe It may have the words from another source" in text_of(page)
    bot.graph.checkpointer.delete_thread("honest")
    page = finished(browser, submit(browser, action_of(page, "Search again")))
    assert "are in no current memory, and in no thread" in page
    assert RIGHT_TEXT in bot.chat(thread_id, user_id, "What is the return window?")


def test_an_answer_that_was_regenerated_is_marked(browser, client):
    def answer(_):
        store.get(*FAQ)
        return {"messages": [("ai", answers.pop(0))]}

    answers = [WRONG_TEXT, WRONG_TEXT, "Ask our staff."]
    store = StatehouseStore(client)
    store.put(*FAQ, {"text": WRONG_TEXT})
    graph = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    graph = graph.compile(StatehouseSaver(client), store=store)
    for name in ("ada", "bob"):
        config = {"configurable": {"thread_id": name, "user_id": name}}
        graph.invoke({"messages": ["How long?"]}, config)
    graph.invoke(None, list(graph.get_state_history(config))[1].config)

    page = text_of(finished(browser, start(browser, client, WRONG_TEXT, id="ada")))
    assert f"ada Told {WRONG_TEXT}" in page
    assert f"bob Told Abandoned {WRONG_TEXT}" in page


def test_a_repair_is_not_shown_as_verified_if_the_trace_is_incomplete(browser, client, bot):
    bot.store.put(*FAQ, {"text": f"The return window is {WRONG_TEXT}."})
    bot.chat("erased", "zoe", "What is the return window?")
    client.erase("erased", everything=True, timeout=0)
    started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    page = repaired(browser, finished(browser, started))
    assert "outcome-of-repair verified" not in page
    assert "The trace is incomplete" in page


@pytest.mark.slow
def test_an_uncertain_memory_is_replaced_only_on_request(browser, client, bot, truth):
    bot.chat("both", "zoe", f"I waited {WRONG_TEXT} once. What is the return window?")
    page = finished(browser, start(browser, client, WRONG_TEXT, id=next(iter(truth.told))))
    page = repaired(browser, page)
    assert "A search still finds the text in 1 memory" in text_of(page)
    repair = action_of(page, "Repair…")
    assert 'name="uncertain"' in submit(browser, repair, replacement=RIGHT_TEXT).text
    preview = submit(browser, repair, replacement=RIGHT_TEXT, uncertain="replace").text
    page = finished(browser, submit(browser, repair, **choices_in(preview)))
    assert "A search found the text in no memory" in text_of(page)


def test_a_read_only_console_traces_but_does_not_repair(statehouse_server, client, bot):
    bot.store.put(*FAQ, {"text": WRONG_TEXT})
    with running_console(statehouse_server.url, "--read-only") as address:
        browser = Browser(address)
        started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
        page = finished(browser, started)
        assert ("Download CSV" in page, "Repair" in page) == (True, False)
        repair = started.headers["location"].replace("/trace", "/trace/repair")
        assert submit(browser, repair, replacement=RIGHT_TEXT).status == 400

        bot.store.put(("notes",), "ada", {"text": f"Waited {WRONG_TEXT}."})
        head = client.head()
        page = finished(browser, submit(browser, action_of(page, "Refresh")))
        page = decided(browser, page, "no", "Waited")
        assert "1 rejected" in text_of(
            finished(browser, submit(browser, action_of(page, "Refresh")))
        )
        assert "because the console is read-only" in page
        assert_nothing_written(client, after=head.commit_ts)


def test_verdicts_are_shared_and_a_rejected_match_is_not_repaired(browser, client, bot):
    honest = {"text": f"Ada waited {WRONG_TEXT} for a sofa."}
    bot.store.put(*FAQ, {"text": f"Returns take {WRONG_TEXT}."})
    bot.store.put(("notes",), "ada", honest)
    started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    page = finished(browser, started)
    assert "has the words" in page
    page = decided(browser, page, "no", "Ada waited")
    assert "notes/ada" not in submit(browser, action_of(page, "Repair…")).text
    assert "nothing was decided" in finished(
        browser, submit(browser, action_of(page, "Undo"), yes="0" * 32)
    )

    elsewhere = provenance.trace(client, WRONG_TEXT, memory="faq/return-window")
    (rejected,) = elsewhere.decided
    assert (rejected.text, rejected.states) == (honest["text"], False)
    provenance.store_verdicts(
        client, provenance.continue_trace(client, elsewhere, {rejected.id: None})
    )
    assert "0 rejected" in text_of(finished(browser, started))


def test_the_preview_shows_each_change_in_a_long_memory_and_takes_edits(browser, client, bot):
    filler = "Likes tea. " * 2000
    text = f"{filler}Has a cat. Owns a kettle, and can return it for {WRONG_TEXT}. Lives in Oslo."
    bot.store.put(*FAQ, {"text": text})
    started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    repair = action_of(finished(browser, started), "Repair…")
    preview = submit(browser, repair).text
    dropped = text_of(preview.partition("if-drop")[2].partition("</div>")[0])
    assert f"Has a cat. Owns a kettle, and can return it for {WRONG_TEXT}. Lives in" in dropped
    assert "may hold another fact" in dropped

    assert f">{filler}Has a cat. Lives in Oslo.</textarea>" in preview
    rewritten = f"{filler}Has a cat and a kettle. Lives in Oslo."
    form = sent_by(preview) | {"action-0": "replace", "edit-0-0": rewritten}
    assert f">{rewritten}</textarea>" in submit(browser, repair, **form, reason="").text
    for _ in range(2):
        assert "Repaired 1 memory" in finished(browser, submit(browser, repair, **form))
    assert bot.store.get(*FAQ).value["text"] == rewritten


def test_an_edit_leaves_a_memory_that_was_written_after_the_preview(browser, client, bot):
    bot.store.put(*FAQ, {"text": f"It is {WRONG_TEXT}."})
    started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    repair = action_of(finished(browser, started), "Repair…")
    form = choices_in(submit(browser, repair, replacement=RIGHT_TEXT).text)
    newer = {"text": f"It is {WRONG_TEXT}. Ask Bob."}
    bot.store.put(*FAQ, newer)
    page = finished(browser, submit(browser, repair, **form, **{"edit-0-0": "It is a month."}))
    assert "written meanwhile: faq/return-window" in text_of(page)
    assert bot.store.get(*FAQ).value == newer


def test_a_yes_takes_the_marked_sentences_and_one_undo_takes_all_back(browser, client, bot):
    bot.store.put(*FAQ, {"text": f"Returns take {WRONG_TEXT}."})
    bot.store.put(("notes",), "ada", {"text": f"Has {WRONG_TEXT}. May wait. {HOSTILE}"})
    page = finished(
        browser, start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    )
    page = asking_about(browser, page, "May wait")
    assert "<script>" not in page
    decide, question_id = action_of(page, "Confirm"), re.search(r'"yes" value="(\w+)"', page)[1]
    assert "No sentence was marked" in finished(browser, submit(browser, decide, yes=question_id))

    marks = dict.fromkeys(re.findall(r'name="(wrong-\w+)"', page)[:2], "on")
    finished(browser, submit(browser, decide, yes=question_id, **marks))
    stored = provenance.trace(client, WRONG_TEXT, memory="faq/return-window")
    assert [row.states for row in stored.decided] == [True, True, False]
    finished(browser, submit(browser, decide, undo=question_id))
    assert provenance.trace(client, WRONG_TEXT, memory="faq/return-window").verdicts == {}


def test_a_rejected_guess_stays_and_an_edit_that_it_outdates_is_reported(browser, client, bot):
    bot.store.put(*FAQ, {"text": f"It is {WRONG_TEXT}. Labels are free."})
    guessed = provenance.trace(
        client,
        WRONG_TEXT,
        memory="faq/return-window",
        judge=lambda _, texts: [[text] for text in texts],
    )
    provenance.store_verdicts(client, guessed)
    started = start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    repair = action_of(finished(browser, started), "Repair…")
    preview = submit(browser, repair, replacement=RIGHT_TEXT).text
    (guess,) = re.findall(r'name="reject" value="(\w+)"', preview)
    form = choices_in(preview) | {"edit-0-0": "It is a month."}
    preview = submit(browser, repair, **form, reject=guess).text
    assert "Enter your edit again" in preview
    finished(browser, submit(browser, repair, **choices_in(preview)))
    assert bot.store.get(*FAQ).value == {"text": f"It is {RIGHT_TEXT}. Labels are free."}


@pytest.mark.parametrize("query", ['"90 days"', "refund 90 day"])
def test_a_search_result_leads_to_its_trace_in_one_click(
    browser, statehouse_server, agent_id, query
):
    builder = StateGraph(MessagesState).add_edge(START, "reply")
    builder.add_node("reply", lambda _: {"messages": [("ai", "A refund takes 90 days.")]})
    with Statehouse(statehouse_server.url, agent_id) as client:
        for user in ("ada", "ben", "cy"):
            config = {"configurable": {"thread_id": user, "user_id": user}}
            builder.compile(StatehouseSaver(client)).invoke({"messages": ["When?"]}, config)
    results = get(browser, f"/threads?{urlencode({'ns': agent_id, 'q': query})}")
    address = action_of(results, 'name="text" value="90 days"')
    page = text_of(finished(browser, submit(browser, address, text="90 days")))
    assert "Likely source: the prompt or the model" in page
    assert "At least 1 customer was told it" in page
    assert "2 customers got the same words" in page


def test_the_noes_in_a_row_are_counted_until_one_can_stop(browser, client, bot):
    bot.store.put(*FAQ, {"text": WRONG_TEXT})
    for number in range(NOES_TO_STOP + 2):
        bot.store.put(
            ("notes",), f"n{number}", {"text": f"Trip {number} took {WRONG_TEXT}. Owns cats."}
        )
    page = finished(
        browser, start(browser, client, WRONG_TEXT, id="store/faq", key=":return-window")
    )
    decide = action_of(page, 'class="questions"')
    for count in range(1, NOES_TO_STOP + 1):
        assert "You can stop once" in text_of(page)
        question_id = re.search(r'name="no" value="(\w+)"', page)[1]
        page = finished(browser, submit(browser, decide, no=question_id))
        assert f"Noes in a row: {count}." in text_of(page)
    assert "You can stop now" in text_of(page)
    page = finished(browser, submit(browser, decide, undo=question_id))
    assert f"Noes in a row: {NOES_TO_STOP - 1}. You can stop once" in text_of(page)


@pytest.mark.parametrize(
    ("memory", "shows_guesses"), [("Refunds need three months.", False), ("Lives in Oslo.", True)]
)
def test_guesses_at_the_source_wait_for_a_likely_question(
    browser, statehouse_server, agent_id, memory, shows_guesses
):
    def reply(_):
        store.get(("notes",), "note")
        return {"messages": [("ai", "A refund takes 90 days.")]}

    builder = StateGraph(MessagesState).add_node(reply).add_edge(START, "reply")
    with Statehouse(statehouse_server.url, agent_id) as client:
        store = StatehouseStore(client)
        store.put(("notes",), "note", {"text": memory})
        graph = builder.compile(StatehouseSaver(client), store=store)
        for user in ("ada", "ben", "cy"):
            graph.invoke({"messages": ["When?"]}, {"configurable": {"thread_id": user}})
    started = submit(browser, f"/trace?id=ada&ns={agent_id}", text="90 days")
    page = text_of(finished(browser, started))
    assert memory in page
    assert ("Likely source" in page, "perhaps reworded" in page) == (shows_guesses, shows_guesses)


@pytest.mark.slow
def test_long_json_of_a_tool_is_indented_behind_a_disclosure(browser, client):
    record = {"note": HOSTILE, "flights": ["HAT136"] * 20}
    messages = [
        {"role": "ai", "content": "", "tool_calls": [{"id": "1", "name": "book", "args": record}]},
        {"role": "tool", "content": json.dumps(record), "tool_call_id": "1"},
        {"role": "tool", "content": '{"short": true}', "tool_call_id": "1"},
    ]
    builder = StateGraph(MessagesState).add_node("n", lambda _: {"messages": messages})
    graph = builder.add_edge(START, "n").compile(StatehouseSaver(client))
    graph.invoke({"messages": ["Hi"]}, {"configurable": {"thread_id": "ada"}})
    page = get(browser, f"/agent?id=ada&ns={client.namespace}")
    folded = re.findall(r'<details class="json">.*?<pre class="value">(.*?)</pre>', page, re.DOTALL)
    assert list(map(html.unescape, folded)) == [json.dumps(record, indent=2)] * 2
    assert HOSTILE not in page
