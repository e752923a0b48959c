"""Runs the importer, and checks that the threads it imported resume."""

from click.testing import CliRunner
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, Send, interrupt
from statehouse.integrations.importers.cli import main
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore

from statehouse import Statehouse, conversations


def run(source, *options):
    """Return the exit code and the output, except the notes that have tests of their own."""
    result = CliRunner().invoke(main, [str(source), *options])
    lines = result.output.splitlines(keepends=True)
    notes = ("threads have no user", "already open the console")
    kept = [line for line in lines if not any(note in line for note in notes)]
    return result.exit_code, "".join(kept)


def agent(saver):
    """A graph with two parallel nodes, followed by a human interrupt."""
    graph = StateGraph(MessagesState)
    graph.add_node(
        "plan", lambda state: {"messages": [AIMessage(f"plan {len(state['messages'])}")]}
    )
    graph.add_node("look", lambda state: {"messages": [AIMessage(state["at"])]})
    graph.add_node("ask", lambda state: {"messages": [AIMessage(interrupt("May I?"))]})
    graph.add_edge(START, "plan")
    graph.add_conditional_edges(
        "plan", lambda state: [Send("look", {"at": at}) for at in ("north", "south")], ["look"]
    )
    graph.add_edge("look", "ask")
    return graph.compile(checkpointer=saver)


def thread(name):
    return {"configurable": {"thread_id": name}}


def fill(saver):
    """Two interrupted threads, one of which has a branch."""
    app = agent(saver)
    for name in ("a", "b/ü"):
        app.invoke({"messages": ["Where is water?"]}, thread(name))
    app.invoke(Command(resume="yes"), thread("a"))
    older = list(app.get_state_history(thread("a")))[-2].config
    app.invoke(None, older)


def check_that_threads_resume(source, official):
    """Import threads, compare their whole history, and resume them in both stores."""
    total = len(list(official.list(None)))
    assert run(source) == (0, f"{total} checkpoints imported, 0 already present\n")
    our_graph, official_graph = agent(StatehouseSaver()), agent(official)
    for name in ("a", "b/ü"):
        expected = list(official_graph.get_state_history(thread(name)))
        assert len(expected) >= 3
        assert list(our_graph.get_state_history(thread(name))) == expected
    with Statehouse() as client:
        waiting = conversations.find_threads(client, status="waiting")
    assert sorted(found.thread_id for found in waiting) == [
        name for name in ("a", "b/ü") if official_graph.get_state(thread(name)).interrupts
    ]
    assert list(StatehouseSaver().list(None, limit=3)) == list(official.list(None, limit=3))
    contents = [
        [message.content for message in app.invoke(Command(resume="go"), thread("b/ü"))["messages"]]
        for app in (official_graph, our_graph)
    ]
    assert contents[0] == contents[1] == ["Where is water?", "plan 1", "north", "south", "go"]


def check_fixture_resumes(source, app, has_store):
    """Imports a fixture twice, and finishes its thread with the current LangGraph."""
    code, output = run(source)
    assert code == 0, output
    code, output = run(source)
    assert code == 0, output
    assert [line.split()[0] for line in output.splitlines()] == ["0"] * (1 + has_store)
    assert run(source, "--force") == (code, output)
    # LangGraph restores classes from the JSON of its first releases only if they are allowed.
    serde = JsonPlusSerializer(allowed_json_modules=True)
    with StatehouseSaver(serde=serde) as saver, StatehouseStore() as store:
        state = app.build(saver).invoke(None, thread("1"))
        item = store.get(("memories", "ada"), "allergy")
    assert [message.content for message in state["messages"]] == ["hi", "a", "b"]
    assert (state["order"], state["stage"]) == (app.Order(7), app.Stage.PAID)
    assert (item and item.value) == ({"text": "peanuts"} if has_store else None)
