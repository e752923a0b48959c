"""The production checklist works as written, from PostgreSQL to a node with TLS and back."""

import os
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import psycopg
import pytest
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.postgres import PostgresStore

from tests.helpers import markdown
from tests.helpers.secure_cluster import SecureCluster

PAGE = Path(__file__).parents[2] / "docs/production.md"


def answer(state, config, store):
    namespace = "memories", config["configurable"]["user_id"]
    store.put(namespace, "home", {"text": state["messages"][0].text})
    return {"messages": [("ai", "Noted.")]}


GRAPH = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")


@contextmanager
def bot_on_postgres(url):
    with PostgresSaver.from_conn_string(url) as saver, PostgresStore.from_conn_string(url) as store:
        saver.setup()
        store.setup()
        yield GRAPH.compile(checkpointer=saver, store=store)


def say(bot, thread, user, text):
    """Take a turn, and return everything that the customer has said in the thread."""
    config = {"configurable": {"thread_id": thread, "user_id": user}}
    return [message.text for message in bot.invoke({"messages": [text]}, config)["messages"][::2]]


@pytest.fixture
def empty_database(postgres):
    name = f"test_{uuid4().hex}"
    with psycopg.connect(postgres, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    return postgres.replace("/postgres?", f"/{name}?")


@pytest.mark.usefixtures("commands")
def test_checklist(postgres_database, empty_database, tmp_path, monkeypatch):
    _, migrate, switch, *rest, leave = markdown.snippets(PAGE.name, PAGE.read_text("utf-8"))
    with bot_on_postgres(postgres_database) as bot:
        say(bot, "ticket-7", "u217", "I am ada@example.com")
        say(bot, "ticket-8", "u218", "I am Ben")
        say(bot, "ticket-9", "u218", "I live in Oslo")
    replacements = {
        "postgresql://me@host/agents": f"'{postgres_database}'",
        "postgresql://me@host/exported": f"'{empty_database}'",
        "statehousectl forget": "statehousectl forget --yes",
    }

    with SecureCluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        cluster.create_user("bot", roles=["writer"])
        monkeypatch.setenv("STATEHOUSE_CREDENTIALS", str(tmp_path / "certs/bot.toml"))
        admin = os.environ | {
            "STATEHOUSE_CREDENTIALS": "certs/admin.toml",
            "STATEHOUSE_URL": cluster.nodes[0].client_address,
        }

        def run(*steps):
            markdown.run([*steps], directory=tmp_path, environment=admin, replacements=replacements)

        run(migrate)
        application = {"graph": GRAPH}
        exec(switch.code, application)
        with application["saver"] as saver, application["store"]:
            say(application["app"], "ticket-8", "u218", "Hello")
            # These names are the examples of docs/concepts.md.
            assert client.get("store/memories", "u217/:home") == {"text": "I am ada@example.com"}
            assert client.list_keys("ticket-7", prefix="langgraph/")
            run(*rest)
            saver.delete_thread("ticket-9")
        run(leave)

    with bot_on_postgres(empty_database) as bot:
        assert bot.store.list_namespaces() == [("memories", "u218")]
        assert say(bot, "ticket-8", "u218", "Bye") == ["I am Ben", "Hello", "Bye"]
        assert say(bot, "ticket-7", "u217", "Who am I?") == ["Who am I?"]
        assert say(bot, "ticket-9", "u218", "Where?") == ["Where?"]
