"""Runs the commands of "After a bad release" on a bot that has had two releases."""

import os
from contextlib import suppress
from pathlib import Path

import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from tests.helpers import markdown

PAGE = Path(__file__).parents[3] / "docs" / "bad-release.md"


def answer(state, config, store):
    user, is_bad = config["metadata"]["user_id"], config["metadata"]["release"] == "r2"
    folder = "memories", user
    if not is_bad:
        store.put(folder, "diet", {"text": "vegan"})
    elif user == "ben":
        store.get(("memories", "ada"), "diet")
        store.put(folder, "mood", {"text": "angry"})
    elif user == "cy":
        store.delete(folder, "diet")
        raise TimeoutError
    else:
        store.put(folder, "diet", {"text": "unknown"})
    tokens = 2000 if is_bad else 500
    usage = {"input_tokens": tokens - 50, "output_tokens": 50, "total_tokens": tokens}
    return {"messages": [AIMessage("Noted.", usage_metadata=usage)]}


@pytest.fixture
def client(statehouse_server, monkeypatch):
    monkeypatch.setenv("STATEHOUSE_URL", statehouse_server.url)
    with statehouse_server.client(namespace="default") as client:
        yield client


@pytest.mark.usefixtures("commands")
def test_the_page_goes_from_the_comparison_to_the_undo(client, tmp_path):
    store = StatehouseStore(client)
    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    app = builder.compile(StatehouseSaver(client), store=store)
    times = []
    for release in ("r1", "r2"):
        for user in ("ada", "ben", "cy", "dee"):
            metadata = {"user_id": user, "release": release}
            config = {"configurable": {"thread_id": user}, "metadata": metadata}
            with suppress(TimeoutError):
                app.invoke({"messages": ["I am vegan."]}, config)
        times.append(client.head().committed_at.isoformat())
    store.put(("memories", "dee"), "diet", {"text": "kosher"})

    page = markdown.snippets(PAGE.name, PAGE.read_text("utf-8"))
    points = dict(zip(("2027-01-04T09:00Z", "2027-01-04T11:30Z"), times, strict=True))
    assert markdown.run(page, directory=tmp_path, environment=os.environ, replacements=points) == 4
    memories = {item.namespace[1]: item.value["text"] for item in store.search(("memories",))}
    assert memories == {"ada": "vegan", "ben": "vegan", "cy": "vegan", "dee": "kosher"}
