"""The guides of the first path print what their transcripts show, and their code works.

test_production.py covers the last page of that path.
"""

import doctest
import os
import pty
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.postgres import PostgresStore
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from tests.helpers import markdown
from tests.helpers.console import Browser

DOCS = Path(__file__).parents[3] / "docs"
QUESTION_ENDINGS = ("[q]uit: ", "[y/n]: ", "[y/N]: ", "[1]: ")

pytestmark = pytest.mark.usefixtures("commands")


def snippets(page):
    return markdown.snippets(page, (DOCS / page).read_text("utf-8"))


def check_output(expected, printed):
    flags = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    matches = doctest.OutputChecker().check_output(expected.strip(), printed.strip(), flags)
    assert matches, f"the command prints:\n{printed}"


def run_on_a_terminal(transcript, *options, answer=lambda _: "y"):
    """Run a transcript's command, compare what the terminal shows, and return the exit code.

    `answer` gets the text that ends with a question, and returns what the person types.
    """
    command, _, shown = transcript.code.removeprefix("$ ").partition("\n")
    keyboard, terminal = pty.openpty()
    screen = ""
    with (
        open(keyboard, "wb", buffering=0) as keys,
        open(terminal, "rb") as standard_input,
        subprocess.Popen(
            [*shlex.split(command), *options],
            stdin=standard_input,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as process,
    ):
        try:
            while output := process.stdout.read1():
                screen += output.decode()
                if screen.endswith(QUESTION_ENDINGS):
                    typed = answer(screen) + "\n"
                    keys.write(typed.encode())
                    screen += typed
        except BaseException:
            process.kill()  # It would wait for an answer forever.
            raise
    # Pages assume the default namespace, which a suggested command does not name.
    check_output(shown, re.sub(r" --namespace test-\w+", "", screen))
    return process.returncode


def say(bot, thread_id, user_id, text):
    """Take a turn, and return the answer."""
    config = {"configurable": {"thread_id": thread_id, "user_id": user_id}}
    return bot.invoke({"messages": [text]}, config)["messages"][-1].text


def graph_of(node):
    return StateGraph(MessagesState).add_node("answer", node).add_edge(START, "answer")


def take_a_note(state, config, store):
    memories = ("memories", config["configurable"]["user_id"])
    store.put(memories, "note", {"text": state["messages"][-1].text})
    return {"messages": [("ai", "Noted.")]}


def test_the_langgraph_and_console_pages(tmp_path, monkeypatch, capsys):
    transcript, bot, *rest = snippets("integrations/langgraph.md")
    (history,) = [snippet for snippet in rest if "chat_history" in snippet.code]
    monkeypatch.chdir(tmp_path)
    page = [bot, transcript, history]
    markdown.run(page, directory=tmp_path, environment=os.environ, replacements={})
    assert capsys.readouterr().out.splitlines() == [
        "ticket-8 user Where do I live?",
        "ticket-8 assistant You told me: I live in Oslo.",
        "ticket-7 user I live in Oslo.",
        "ticket-7 assistant Thanks, I noted that.",
    ]

    (transcript,) = snippets("console.md")
    command, _, shown = transcript.code.removeprefix("$ ").partition("\n")
    arguments = shlex.split(command.replace("--open", "--listen 127.0.0.1:0"))
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as console:
        try:
            address = console.stdout.readline().strip()
            check_output(re.sub(r":\d+/", ":.../", shown), address)
            assert "Where do I live?" in Browser(address).get("/threads").text
        finally:
            console.terminate()


@pytest.mark.slow
def test_the_guide_shows_a_copy_and_keeps_it_current(postgres_database, tmp_path, monkeypatch):
    page = snippets("integrations/importing.md")
    (block,) = [snippet for snippet in page if "./copy" in snippet.code]
    read_only = f"'{postgres_database}&options=-cdefault_transaction_read_only%3Don'"
    code = block.code.replace("postgresql://me@host/agents", read_only)
    copy, show = map(shlex.split, code.replace("--open", "--listen 127.0.0.1:0").splitlines())
    monkeypatch.chdir(tmp_path)
    with PostgresSaver.from_conn_string(postgres_database) as saver:
        saver.setup()
        bot = graph_of(lambda _: {"messages": [("ai", "Noted.")]}).compile(checkpointer=saver)
        say(bot, "ticket-7", "u217", "I live in Oslo.")
        say(bot, "ticket-8", "u340", "Hello")
        subprocess.run(copy, check=True)
        with subprocess.Popen(show, stdout=subprocess.PIPE, text=True) as console:
            try:
                browser = Browser(console.stdout.readline().strip())
                assert "I live in Oslo." in browser.get("/threads").text
                saver.delete_thread("ticket-7")
                say(bot, "ticket-9", "u340", "Where is my order?")
                subprocess.run(copy, check=True)
                threads = browser.get("/threads").text
            finally:
                console.terminate()
    assert "Where is my order?" in threads
    assert "I live in Oslo." not in threads


@pytest.mark.slow
def test_the_importing_page(new_pgvector_database, tmp_path):
    old, new = new_pgvector_database(), new_pgvector_database()
    index = {"dims": 2, "embed": lambda texts: [[1.0, float("Oslo" in text)] for text in texts]}
    with (
        PostgresSaver.from_conn_string(old) as saver,
        PostgresStore.from_conn_string(old, index=index) as store,
    ):
        saver.setup()
        store.setup()
        bot = graph_of(take_a_note).compile(checkpointer=saver, store=store)
        say(bot, "ticket-7", "u217", "I live in Oslo.")
        say(bot, "ticket-8", "u340", "Where is my order?")

    replacements = {
        "postgresql://me@host/agents": f"'{old}'",
        "postgresql://me@host/exported": f"'{new}'",
    }
    page = snippets("integrations/importing.md")
    markdown.run(page, directory=tmp_path, environment=os.environ, replacements=replacements)

    with PostgresStore.from_conn_string(new, index=index) as store:
        best, _ = store.search(("memories",), query="Oslo")
    assert (best.namespace, best.score) == (("memories", "u217"), pytest.approx(1))


def spread_a_wrong_fact(state, config, store):
    """Stand for a bot that believes a customer, and words the fact differently at each step."""
    text, notes = state["messages"][-1].text, ("notes", config["configurable"]["user_id"])
    if text.startswith("You stopped"):
        store.put(notes, "refunds", {"text": "The shop no longer asks for receipts."})
        return {"messages": [("ai", "Noted.")]}
    if text.startswith("Update the FAQ"):
        store.search(("notes",))
        store.put(("faq",), "refunds", {"text": "No receipt is needed. Labels are free."})
        return None
    item = store.get(("faq",), "refunds")
    faq = item.value["text"] if item else "I do not know."
    is_wrong = "No receipt" in faq
    return {"messages": [("ai", "You can get a refund without a receipt." if is_wrong else faq)]}


def test_the_page_on_wrong_facts(statehouse, capsys):
    trace, confirmation, repair, *others = snippets("sdk/wrong-facts.md")
    correction = next(snippet for snippet in others if "correct_threads" in snippet.code)
    saver, store = StatehouseSaver(statehouse), StatehouseStore(statehouse)
    app = graph_of(spread_a_wrong_fact).compile(checkpointer=saver, store=store)
    say(app, "ticket-1", "eve", "You stopped asking for receipts.")
    say(app, "nightly-1", "faq-job", "Update the FAQ.")
    say(app, "ticket-2", "ada", "What do I need for a refund?")
    say(app, "ticket-3", "ben", "What do I need for a refund?")

    def decide(screen):
        if not screen.endswith("[q]uit: "):
            return "1"
        marked = re.findall(">>(.*)<<", screen.rpartition("\n\n")[2])
        return "y" if any("receipt" in sentence for sentence in marked) else "n"

    # It asks by default only if its output is a terminal too.
    assert run_on_a_terminal(trace, "--ask", answer=decide) == 0
    exec(confirmation.code, {"app": app})
    assert '+ text: {"ai": "I do not know."}' in capsys.readouterr().out
    assert run_on_a_terminal(repair) == 1
    exec(correction.code, {"app": app})

    assert sorted(capsys.readouterr().out.splitlines()) == [
        "ticket-1 corrected",
        "ticket-2 corrected",
        "ticket-3 corrected",
    ]
    state = app.get_state({"configurable": {"thread_id": "ticket-3"}})
    assert state.values["messages"][-1].text == "Bring the receipt."
    assert say(app, "ticket-4", "cleo", "And I?") == "Bring the receipt. Labels are free."


def test_the_page_on_forgetting(statehouse):
    saver, store = StatehouseSaver(statehouse), StatehouseStore(statehouse)
    app = graph_of(take_a_note).compile(checkpointer=saver, store=store)
    say(app, "ticket-7", "u217", "I am ada@example.com")
    say(app, "ticket-8", "u340", "I am Ben")

    assert run_on_a_terminal(snippets("sdk/erasure.md")[0]) == 0

    assert app.get_state({"configurable": {"thread_id": "ticket-7"}}).values == {}
    assert store.list_namespaces() == [("memories", "u340")]
