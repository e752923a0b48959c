"""The production checklist works as written, from PostgreSQL to three nodes with TLS and back."""

import os
import signal
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlencode

import psutil
import pytest
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.postgres import PostgresStore
from statehouse.testing import LocalCluster

from statehouse import Statehouse
from tests.helpers import markdown
from tests.helpers.gateway import Gateway
from tests.helpers.waiting import eventually

PAGE = Path(__file__).parents[2] / "docs/production.md"
INDEX = {"dims": 2, "embed": lambda texts: [[1.0, float("Oslo" in text)] for text in texts]}
NODES = ("n1", "n2", "n3")


def answer(state, config, store):
    namespace = "memories", config["configurable"]["user_id"]
    store.put(namespace, "home", {"text": state["messages"][0].text})
    return {"messages": [("ai", "Noted.")]}


GRAPH = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")


@contextmanager
def bot_on_postgres(url):
    with (
        PostgresSaver.from_conn_string(url) as saver,
        PostgresStore.from_conn_string(url, index=INDEX) as store,
    ):
        saver.setup()
        store.setup()
        yield GRAPH.compile(checkpointer=saver, store=store)


def say(bot, thread, user, text):
    """Take a turn, and return everything that the customer has said in the thread."""
    config = {"configurable": {"thread_id": thread, "user_id": user}}
    return [message.text for message in bot.invoke({"messages": [text]}, config)["messages"][::2]]


class Rehearsal:
    """Runs the page's blocks in a directory, with free ports in place of the page's."""

    def __init__(self, directory, replacements):
        self.directory = directory
        self.blocks = markdown.snippets(PAGE.name, PAGE.read_text("utf-8"))
        self.unused = [block for block in self.blocks if not block.not_run]
        # Never started; used only to allocate free ports.
        layout = LocalCluster(directory / "layout", nodes=2)
        client_port = layout.node(1).client_address.split(":")[1]
        self.console_address = layout.node(2).client_address
        self._replacements = {
            "127.0.0.1:8601": self.console_address,
            ":50051": f":{client_port}",
            ":51051": ":" + layout.node(1).peer_address.split(":")[1],
            "cert init": f"cert init --port {client_port}",
            **replacements,
        }

    def take(self, words):
        """Return the first block that has these words and has not been run."""
        block = next(block for block in self.unused if words in block.code)
        self.unused.remove(block)
        return block

    def run(self, *words_of_each_block):
        environment = os.environ | {"STATEHOUSE_CREDENTIALS": "certs/admin.toml"}
        markdown.run(
            [self.take(words) for words in words_of_each_block],
            directory=self.directory,
            environment=environment,
            replacements=self._replacements,
        )

    def wait_for_log(self, name, text):
        log = self.directory / f"{name}.log"
        eventually(lambda: log.exists() and text in log.read_text(), description=f"{text} in {log}")

    def processes(self):
        """Return the processes that the page started and that still run."""
        running = []
        for file in self.directory.glob("*.pid"):
            with suppress(psutil.Error):
                process = psutil.Process(int(file.read_text()))
                if Path(process.cwd()) == self.directory:  # The id may have been reused.
                    running.append(process)
        return running


@contextmanager
def rehearsal(directory, replacements):
    page = Rehearsal(directory, replacements)
    try:
        yield page
    finally:
        for process in page.processes():
            with suppress(psutil.Error):
                process.send_signal(signal.SIGKILL)


def log_in(console, credentials_file):
    """Return the cookie of a person who pastes the `token` line, as the page says."""
    (line,) = [line for line in credentials_file.read_text().splitlines() if line[:6] == "token "]
    form = urlencode({"token": line}).encode()
    return console.request("/login", form, origin=console.url).headers["set-cookie"].split(";")[0]


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("commands")
def test_checklist(new_pgvector_database, tmp_path, monkeypatch):
    old_database, new_database = new_pgvector_database(), new_pgvector_database()
    with bot_on_postgres(old_database) as bot:
        say(bot, "ticket-7", "u217", "I am ada@example.com")
        say(bot, "ticket-8", "u218", "I am Ben")
        say(bot, "ticket-9", "u218", "I live in Oslo")
    replacements = {
        "postgresql://me@host/agents": f"'{old_database}'",
        "postgresql://me@host/exported": f"'{new_database}'",
        # These are the answers to its questions.
        "statehousectl forget": "statehousectl forget --yes --accept lost-link=1",
    }

    with rehearsal(tmp_path, replacements) as page:
        page.run("cert init")
        for node in NODES:
            page.wait_for_log(node, "now=forming")
        page.run("cluster init", "token create", "console --listen", "role set", "-import")
        page.run("cluster status")

        page.wait_for_log("console", page.console_address)
        console = Gateway(f"http://{page.console_address}")
        assert console.request("/agents").status == 401
        assert (
            console.request("/agents", cookie=log_in(console, tmp_path / "cleo.toml")).status == 200
        )

        monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(tmp_path / "bot.toml"))
        application = {"graph": GRAPH, "index": INDEX}
        exec(page.take("StatehouseSaver").code, application)
        with application["saver"] as saver, application["store"], Statehouse() as client:
            say(application["app"], "ticket-8", "u218", "Hello")
            # These names are the examples of docs/concepts.md.
            assert client.get("store/memories", "u217/:home") == {"text": "I am ada@example.com"}
            assert client.list_keys("ticket-7", prefix="langgraph/")
            saver.delete_thread("ticket-9")
            page.run("backup verify", "expire", "forget")
            say(application["app"], "ticket-8", "u218", "This is after the backup")

        page.run("kill")
        eventually(lambda: not page.processes(), description="the processes to exit")
        for node in NODES:
            (tmp_path / f"{node}.log").unlink()
        page.run("statehoused restore")
        page.wait_for_log("n1", "now=serving")
        page.run("cluster add", "-export")
        assert page.unused == []

    with bot_on_postgres(new_database) as bot:
        (memory,) = bot.store.search(("memories",), query="Who am I?")
        assert (memory.namespace, memory.score) == (("memories", "u218"), pytest.approx(1))
        assert say(bot, "ticket-8", "u218", "Bye") == ["I am Ben", "Hello", "Bye"]
        assert say(bot, "ticket-7", "u217", "Who am I?") == ["Who am I?"]
        assert say(bot, "ticket-9", "u218", "Where?") == ["Where?"]
