"""The examples of the guide that need an agent."""

import sys
from types import SimpleNamespace

from langgraph.graph import MessagesState
from statehouse.integrations.langgraph import rerun_steps

from statehouse import conversations
from tests.frameworks.langgraph.rerun.support import agent_of, ask, chain, say
from tests.frameworks.support.recipes import DOCS
from tests.helpers import markdown

PAGE = "sdk/backtest.md"


def example(marker):
    snippets = markdown.snippets(PAGE, (DOCS / PAGE).read_text("utf-8"))
    return next(snippet.code for snippet in snippets if marker in snippet.code)


def test_the_first_example(statehouse, monkeypatch, capsys):
    def build(saver, store, prompt):
        return agent_of(saver.client, prompt, saver=saver)

    ask(agent_of(statehouse), "ticket-7", "refund me")
    monkeypatch.setitem(sys.modules, "bot", SimpleNamespace(build=build, NEW_PROMPT="at most 50"))
    # This node has no users. test_isolation.py connects as one who may only read.
    exec(example("READER_TOKEN").replace('token=os.environ["READER_TOKEN"]', ""), {})
    printed = capsys.readouterr().out.splitlines()
    assert printed[0] == "2 steps: 1 tool_calls, 1 unchanged"
    assert "\n".join(printed[2:]) in (DOCS / PAGE).read_text("utf-8")


def test_the_example_without_a_memory(statehouse):
    class State(MessagesState):
        facts: list

    def recall(state, store):
        return {"facts": [item.key for item in store.search(("memories", "u217"))]}

    agent = chain(statehouse, State, recall=recall, model=lambda state: say(state["facts"]))
    agent.store.put(("memories", "u217"), "address", {})
    ask(agent, "t", "hi")
    names = {"agent": agent, "conversations": conversations, "rerun_steps": rerun_steps}
    names["client"] = statehouse
    exec(example("hidden ="), names)
    assert [step.after["text"] for step in names["steps"]] == [[{"ai": "[]"}]]
