"""A fork has nothing that came after its step, however fast the next nodes were."""

import threading
from itertools import count

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations
from tests.frameworks.support import conversation_data as data
from tests.helpers.waiting import TIMEOUT_S


class LateCheckpoint(StatehouseSaver):
    """Commits the checkpoint after a thread's input only once the node `last` has a result."""

    def __init__(self, client):
        super().__init__(client)
        self.has_result = threading.Event()
        self.has_result.set()

    def put(self, config, checkpoint, metadata, new_versions):
        if "branch:to:first" in checkpoint["channel_values"] and not metadata["parents"]:
            assert self.has_result.wait(TIMEOUT_S)
        return super().put(config, checkpoint, metadata, new_versions)

    def put_writes(self, config, writes, task_id, task_path=""):
        super().put_writes(config, writes, task_id, task_path)
        if task_path.endswith("last"):
            self.has_result.set()


def graph_of(channel, checkpointer, **nodes):
    builder = StateGraph(data.state_of(channel)).add_sequence(list(nodes.items()))
    return builder.add_edge(START, next(iter(nodes))).compile(checkpointer)


def numbered_answers():
    numbers = count(1)
    return lambda _: {"messages": [("ai", f"answer {next(numbers)}")]}


def texts(state):
    return [message.text for message in state["messages"]]


def race_and_fork(client, graph):
    graph.checkpointer.has_result.clear()
    graph.invoke({"messages": ["question"]}, data.config("t"))
    step = [step for step in conversations.read(client, "t").steps if step.has_input][-1]
    head = client.head().commit_ts
    fork = conversations.fork(client, "t", step, "retry")
    assert client.diff("retry", step.resume.commit_ts).removed, "the results must have come first"
    assert not client.diff("t", head)
    return fork


@pytest.mark.parametrize("channel", data.CHANNELS)
@pytest.mark.parametrize("uses_code", [False, True])
def test_a_fork_has_no_later_answer_and_runs_its_nodes(statehouse, channel, uses_code):
    answer = numbered_answers()
    graph = graph_of(channel, LateCheckpoint(statehouse), first=answer, last=answer)
    fork, config = race_and_fork(statehouse, graph), data.config("retry")
    state = graph.get_state(config)
    assert (texts(state.values), state.next) == (["question"], ("first",))
    assert not [row for row in statehouse.scan_prefix("retry", "") if "answer" in repr(row.value)]
    if uses_code:
        exec(fork.code, {"graph": graph})
        with pytest.raises(RuntimeError, match="has changed since"):
            exec(fork.code, {"graph": graph})
    else:
        graph.invoke(None, config)
    assert texts(graph.get_state(config).values) == ["question", "answer 3", "answer 4"]


@pytest.mark.parametrize("keeps_state", [None, True])
def test_a_fork_runs_a_subgraph_that_had_finished_again(statehouse, keeps_state):
    answer = numbered_answers()
    subgraph = graph_of("list", keeps_state, inner=answer)
    graph = graph_of("list", LateCheckpoint(statehouse), first=subgraph, last=answer)
    graph.invoke({"messages": ["hello"]}, data.config("t"))
    fork = race_and_fork(statehouse, graph)
    if keeps_state:  # With any saver, `invoke(None)` takes its previous call for the current one.
        exec(fork.code, {"graph": graph})
    else:
        graph.invoke(None, data.config("retry"))
    expected = ["hello", "answer 1", "answer 2", "question", "answer 5", "answer 6"]
    assert texts(graph.get_state(data.config("retry")).values) == expected
    assert [item.text for item in conversations.read(statehouse, "retry").messages] == expected


@pytest.mark.parametrize("names_checkpoint", [False, True])
def test_a_fork_resumes_a_subgraph_with_state_as_langgraphs_saver_does(
    statehouse, names_checkpoint
):
    def after_two_turns(saver):
        graph = graph_of("list", saver, first=graph_of("list", True, inner=numbered_answers()))
        graph.invoke({"messages": ["hello"]}, data.config("t"))
        graph.invoke({"messages": ["question"]}, data.config("t"), interrupt_before=["first"])
        return graph

    def resumed(graph, config):
        return texts(
            graph.invoke(None, graph.get_state(config).config if names_checkpoint else config)
        )

    expected = resumed(after_two_turns(InMemorySaver()), data.config("t"))
    graph = after_two_turns(StatehouseSaver(statehouse))
    step = [step for step in conversations.read(statehouse, "t").steps if step.has_input][-1]
    conversations.fork(statehouse, "t", step, "retry")
    assert resumed(graph, data.config("retry")) == expected
    assert "answer 2" in expected or not names_checkpoint


def test_a_fork_has_no_later_question(statehouse):
    nodes = {"first": lambda _: None, "last": lambda _: interrupt("Pay?") and None}
    graph = graph_of("list", LateCheckpoint(statehouse), **nodes)
    race_and_fork(statehouse, graph)
    waiting = conversations.find_threads(statehouse, status="waiting")
    assert [thread.thread_id for thread in waiting] == ["t"]


def test_a_fork_at_a_question_keeps_it(statehouse):
    graph = graph_of("list", StatehouseSaver(statehouse), ask=lambda _: interrupt("Pay?"))
    graph.invoke({"messages": ["question"]}, data.config("t"))
    conversations.fork(statehouse, "t", conversations.read(statehouse, "t").steps[-1], "retry")
    assert [item.value for item in graph.get_state(data.config("retry")).interrupts] == ["Pay?"]
