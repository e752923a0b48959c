"""From the support bot's wrong answer to its cause and its victims, in the console and the CLI."""

import asyncio
import json
import re
import runpy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from langchain.agents import create_agent
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from statehouse.cli.main import run
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.integrations.langgraph.store_layout import item_address
from statehouse.recorder import record, wrap
from statehouse.testing import Server

from statehouse import Statehouse, conversations
from tests.frameworks import support_bot as bot
from tests.frameworks.provider import Provider
from tests.helpers.console import Browser, get, link_in, running_console, text_of
from tests.helpers.waiting import eventually

ADDRESS = item_address(("memories", bot.CUSTOMER), "address")


@pytest.fixture(scope="module")
def node():
    with Server() as server:
        yield server


@pytest.fixture(scope="module")
def client(node):
    with Statehouse(node.url) as client:
        yield client


@pytest.fixture(scope="module")
def browser(node):
    with running_console(node.url) as address:
        yield Browser(address)


@pytest.fixture(scope="module")
def threads(node):
    return bot.generate(node.url, 20)


@pytest.fixture(scope="module")
def provider():
    server = Provider()
    yield server
    server.shutdown()


@pytest.fixture
def ctl(node, capsys):
    def output(*arguments):
        assert run(["--url", node.url, *arguments]) == 0
        return capsys.readouterr().out

    return output


def chat_model(provider):
    clients = {"http_client": wrap(httpx.Client()), "http_async_client": wrap(httpx.AsyncClient())}
    return ChatOpenAI(model="m", base_url=provider.url, api_key="none", **clients)


def graph_of(client, **options):
    return bot.build(StatehouseSaver(client), StatehouseStore(client, index=bot.INDEX), **options)


def say(graph, thread, user, turn, **options):
    update = turn if isinstance(turn, Command) else {"messages": [turn]}
    asyncio.run(graph.ainvoke(update, bot.config_of(thread, user), **options))


def cards(page):
    """Return the key and the header of each memory card."""
    headers = re.findall(r'<article class="memory">\s*<header>(.*?)</header>', page, re.DOTALL)
    return [text_of(header).rpartition("/")[2] for header in headers]


def test_the_changed_memory_comes_first_and_the_rest_fold_away(browser, threads):
    shown, folded = get(browser, f"/agent?id={threads.wrong[1]}").split('class="folded"')
    assert cards(shown) == [
        "address v2 Changed rank 1, read by recall",
        "contact v1 rank 2, read by recall",
    ]
    assert [re.search(r"rank (\d)", card)[1] for card in cards(folded)] == ["3", "4", "5"]
    assert bot.GIFT_REQUEST in text_of(shown)


def test_a_change_outranks_a_better_hit_but_a_repeated_value_does_not(browser, client):
    graph, namespace = graph_of(client), ("memories", "ranked")
    for key, texts in {
        "best": ["broken kettle warranty"] * 2,
        "second": ["broken kettle"],
        "worst": ["old", "new", "new"],
    }.items():
        for text in texts:
            graph.store.put(namespace, key, {"text": text})
    say(graph, "ranked", "ranked", "broken kettle warranty")
    page = get(browser, "/agent?id=ranked")
    assert cards(page) == [
        "worst v3 Changed rank 3, read by recall",
        "best v2 rank 1, read by recall",
        "second v1 rank 2, read by recall",
    ]
    assert '"old" → "new"' in text_of(page)


def test_each_search_of_a_step_records_its_own_ranks(client):
    def work(_, store):
        store.get(("ranks",), "c")
        store.search(("ranks",), query="pear plum", offset=1, limit=1)
        store.search(("ranks",), query="lime", limit=1)
        store.get(("ranks",), "d")

    store = StatehouseStore(client)
    for key, text in {"a": "pear plum", "b": "pear", "c": "lime", "d": "kiwi"}.items():
        store.put(("ranks",), key, {"text": text})
    graph = StateGraph(MessagesState).add_node(work).add_edge(START, "work")
    say(graph.compile(StatehouseSaver(client), store=store), "ranks", "ada", "hello")
    reads = [read for event in client.replay("ranks", with_reads=True) for read in event.reads]
    assert {read.key: read.rank for read in reads if read.observed} == {":b": 2, ":c": 1, ":d": 0}


def test_explain_is_short_and_starts_with_the_cause(ctl, threads):
    arguments = "explain", threads.wrong[1], "langgraph/newest/"
    short = ctl(*arguments)
    lines = short.splitlines()
    assert len(lines) <= 16
    reads = [line for line in lines if line.startswith("read ")]
    assert reads[0] == f"read memories/{bot.CUSTOMER}/address v2  changed  rank 1"
    assert [line[-6:] for line in reads] == [f"rank {rank}" for rank in range(1, 6)]
    for text in (bot.DELIVERY_QUESTION, bot.HOME_ADDRESS, threads.gift, bot.GIFT_REQUEST):
        assert text in short
    assert len(ctl(*arguments, "--full").splitlines()) > 20


def test_impact_shows_the_answers_and_does_not_count_the_correction(browser, client, ctl, threads):
    with client.begin_transaction(actor="langgraph", reason="node agent completed") as tx:
        tx.get(*ADDRESS)
        tx.put(*ADDRESS, {"text": f"Home address: {bot.HOME_ADDRESS}"})
    page = get(browser, link_in(get(browser, f"/agent?id={threads.wrong[1]}"), "Who read this"))
    text = text_of(page)
    assert "2 reads in 2 threads" in text
    assert text.count(f"recall then answered I will send it to {bot.GIFT_ADDRESS}") == 2
    assert "Replaced by langgraph" in text
    printed = ctl("impact", *ADDRESS, "--version", "2")
    assert "was read by 2 commits in 2 agents" in printed
    assert printed.count(f"then assistant: I will send it to **{bot.GIFT_ADDRESS}**") == 2
    assert f"replaced by ts={tx.commit_ts}" in printed


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_each_read_has_the_answer_of_its_own_turn(client, durability):
    graph, user = graph_of(client), f"turns-{durability}"
    graph.store.put(("memories", user), "address", {"text": "Home address: Bergen"})
    turns = [
        "Where is order 1234?",
        "I want a refund for order 2345.",
        Command(resume=True),
        "Thanks!",
        "Where is order 9999?",
        "Order 3456 is a gift. Please send it to Lyon.",
    ]
    for turn in turns:
        try:
            say(graph, user, user, turn, durability=durability)
        except bot.OrderServiceError:
            assert "9999" in turn
    impact = conversations.impact(client, *item_address(("memories", user), "address"), 1)
    answers = [reader.answer.text if reader.answer else "none" for reader in impact.readers]
    expected = ["1234", "2345 was approved", "welcome", "none", "3456"]
    assert len(answers) == len(expected)
    assert all(part in answer for part, answer in zip(expected, answers, strict=True)), answers
    assert impact.corrections == ()


def test_a_model_step_shows_its_own_prompt(browser, client, provider):
    model = chat_model(provider)
    graph = StateGraph(MessagesState)
    for name in ("left", "right"):
        prompt = [("system", f"Rules of {name}"), ("user", name)]
        graph.add_node(name, lambda _, prompt=prompt: {"messages": [model.invoke(prompt)]})
        graph.add_edge(START, name)
    app, config = graph.compile(StatehouseSaver(client)), bot.config_of("prompts", "ada")
    with record("prompts", client=client):
        app.invoke({"messages": ["first"]}, config)
    app.invoke({"messages": ["not recorded"]}, config)
    recorded, unrecorded = conversations.read(client, "prompts").runs
    for step in (*recorded.steps, *unrecorded.steps):
        page = get(browser, f"/agent?id=prompts&at={step.commit_ts}&step={step.id}")
        has_prompt = step in recorded.steps[1:]
        assert re.findall(r"Rules of (\w+)", page) == [step.name] * has_prompt
        if has_prompt:
            assert f"Rules of {step.name}" in get(browser, link_in(page, "Show the whole call"))


def test_a_long_tool_call_is_marked_as_running(browser, client):
    class Model(GenericFakeChatModel):
        def bind_tools(self, *_, **__):
            return self

    def wait() -> str:
        """Wait."""
        return str(released.wait(120))

    released = threading.Event()
    call = AIMessage("", tool_calls=[{"name": "wait", "args": {}, "id": "1"}])
    model = Model(messages=iter([call, "done"]))
    agent = create_agent(model, [wait], checkpointer=StatehouseSaver(client))
    with ThreadPoolExecutor() as pool:
        result = pool.submit(agent.invoke, {"messages": ["go"]}, bot.config_of("slow", "ada"))
        try:
            eventually(lambda: "tools Running since" in text_of(browser.get("/agent?id=slow").text))
        finally:
            released.set()
        result.result()
    assert "Running" not in get(browser, "/agent?id=slow")


def test_recent_runs_lists_every_run_of_every_thread_once(ctl, threads):
    runs, cursor = [], []
    while True:
        page = json.loads(ctl("recent-runs", "--limit", "8", "-o", "json", *cursor))
        runs += page["framework_runs"]
        if not page["next"]:
            break
        cursor = ["--before", str(page["next"])]
    assert len({row["run_id"] for row in runs}) == len(runs)
    assert {row["agents"][0] for row in runs} >= set(threads.all)
    (row,) = ctl("recent-runs", "--agent", threads.failed[0]).splitlines()[1:]
    assert row.split()[-2:] == ["failed", threads.failed[0]]


def test_an_unknown_url_gets_a_page_of_the_console(browser):
    response = browser.get("/nowhere")
    assert response.status == 404
    assert "There is no page /nowhere." in response.text


def test_the_documented_test_fails_with_the_bug(node, client, provider, tmp_path, monkeypatch):
    def install_bot(**options):
        def build(saver, store):
            return bot.build(saver, store, chat_model(provider), **options)

        monkeypatch.setitem(sys.modules, "bot", SimpleNamespace(build=build, INDEX=bot.INDEX))

    graph, namespace = graph_of(client.with_options(namespace="recipe")), ("memories", bot.CUSTOMER)
    graph.store.put(namespace, "address", {"text": f"Home address: {bot.HOME_ADDRESS}"})
    graph.store.put(namespace, "plan", {"text": "Plus member"})
    turns = ["Where is order 1234?", bot.GIFT_REQUEST, "Thanks!"]
    for turn in turns:
        say(graph, "gift", bot.CUSTOMER, turn)
    bad_run = conversations.read(client.with_options(namespace="recipe"), "gift").runs[1]
    page = (Path(__file__).parents[2] / "docs/recorder.md").read_text("utf-8")
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATEHOUSE_URL", node.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", "recipe")
    install_bot(has_bug=False)
    runpy.run_path("save_case.py", {"COMMIT": bad_run.steps[0].commit_ts, "THREAD_ID": "gift"})
    runpy.run_path("test_gift.py", run_name="__main__")
    system, *messages = provider.requests[-1][2]["messages"]
    assert bot.HOME_ADDRESS in system["content"]
    assert [item["content"] for item in messages if item["role"] == "user"] == turns[:2]

    monkeypatch.setenv("STATEHOUSE_URL", "127.0.0.1:1")
    request_count, name = len(provider.requests), "test_a_gift_does_not_change_the_home_address"
    runpy.run_path("test_gift.py")[name]()
    install_bot(has_bug=True)
    with pytest.raises(AssertionError):
        runpy.run_path("test_gift.py")[name]()
    assert len(provider.requests) == request_count
