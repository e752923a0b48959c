"""The code of the inbox and of a fork decides nothing and repeats nothing, however it is pasted."""

from contextlib import suppress

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.conversations._threads import overview
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import conversations

CONFIG = {"configurable": {"thread_id": "t"}}


class Shop:
    """The nodes of a bot that refunds, and what they have paid."""

    def __init__(self, outages=0):
        self.paid, self.outages = [], outages

    def plan(self, state):
        if self.outages:
            self.outages -= 1
            raise TimeoutError("the model did not answer")
        return {"messages": [("ai", "I will refund you.")]}

    def pay(self, state):
        self.paid.append(80)
        return {"messages": [("ai", "Paid.")]}

    def ask(self, state):
        return self.pay(state) if interrupt("Refund 80 euros?") else {}

    def ask_twice(self, state):
        interrupt("Is the order right?")
        return self.ask(state)


def compiled(client, *nodes, **options):
    builder = StateGraph(MessagesState).add_sequence(
        [(f"n{number}", node) for number, node in enumerate(nodes)]
    )
    saver = StatehouseSaver(client) if client else None
    return builder.add_edge(START, "n0").compile(saver, **options)


def say(graph, **options):
    with suppress(TimeoutError):
        graph.invoke({"messages": ["Refund me"]}, CONFIG, **options)


def inbox_code(client, thread=None):
    thread = thread or conversations.find_threads(client)[0]
    return overview.stop_of(client, thread, client.head().commit_ts).code


def fork_code(client, step):
    point = conversations.read(client, "t").steps[step].resume
    client.fork("t", "trial", at=point.commit_ts)
    return point.code("trial")


def run(code, graph, **names):
    exec(code, {"graph": graph, "Command": Command, **names})


def assert_refused(code, graph, **names):
    with pytest.raises(RuntimeError, match="has changed since"):
        run(code, graph, **names)


@pytest.mark.parametrize("code_of", [inbox_code, lambda client: fork_code(client, -1)])
def test_an_approval_needs_an_answer_and_is_given_once(statehouse, code_of):
    shop = Shop()
    graph = compiled(statehouse, shop.ask)
    say(graph)
    code = code_of(statehouse)
    with pytest.raises(NameError, match="answer"):
        run(code, graph)
    assert shop.paid == []
    run(code, graph, answer=True)
    assert_refused(code, graph, answer=True)
    assert shop.paid == [80]


def test_an_answer_does_not_also_answer_the_next_question_of_its_node(statehouse):
    shop = Shop()
    graph = compiled(statehouse, shop.ask_twice)
    say(graph)
    code = inbox_code(statehouse)
    run(code, graph, answer=True)
    assert_refused(code, graph, answer=True)
    assert shop.paid == []


def test_a_fork_runs_the_rest_of_its_turn_once(statehouse):
    shop = Shop()
    graph = compiled(statehouse, shop.plan, shop.pay)
    say(graph)
    code = fork_code(statehouse, 1)
    run(code, graph)
    assert_refused(code, graph)
    assert shop.paid == [80, 80], "once for the original, and once for the fork"


@pytest.mark.parametrize(
    ("step", "of_graph", "of_call"),
    [
        (1, {"interrupt_before": ["n1"]}, {}),
        (1, {"interrupt_after": ["n0"]}, {}),
        (-1, {}, {"interrupt_before": ["n1"]}),
    ],
)
def test_a_fork_passes_a_breakpoint_only_if_its_reader_says_so(statehouse, step, of_graph, of_call):
    shop = Shop()
    graph = compiled(statehouse, shop.plan, shop.pay, **of_graph)
    say(graph, **of_call)
    code = fork_code(statehouse, step)
    with pytest.raises(NameError, match="may_continue"):
        run(code, graph)
    with pytest.raises(RuntimeError, match="approval"):
        run(code, graph, may_continue=False)
    assert shop.paid == []
    run(code, graph, may_continue=True)
    assert shop.paid == [80]


def test_a_retry_continues_no_later_turn(statehouse):
    shop = Shop(outages=1)
    graph = compiled(statehouse, shop.plan, shop.pay, interrupt_before=["n1"])
    say(graph)
    (listed,), code = conversations.find_threads(statehouse), inbox_code(statehouse)
    say(graph)
    assert_refused(code, graph)
    with pytest.raises(NameError, match="may_continue"):
        run(inbox_code(statehouse, listed), graph)
    assert shop.paid == []


def test_a_second_retry_passes_no_breakpoint_of_a_subgraph(statehouse):
    shop = Shop(outages=1)
    graph = compiled(statehouse, compiled(None, shop.plan, shop.pay, interrupt_before=["n1"]))
    say(graph)
    code = inbox_code(statehouse)
    run(code, graph)
    assert_refused(code, graph)
    assert shop.paid == []


def test_a_label_an_attribute_or_another_thread_does_not_stop_the_code(statehouse):
    shop = Shop()
    graph = compiled(statehouse, shop.ask)
    say(graph)
    code = inbox_code(statehouse)
    statehouse.labels.set("t", "seen")
    statehouse.set_attributes("t", {"team": "billing"})
    statehouse.fork("t", "copy")
    graph.invoke({"messages": ["Me too"]}, {"configurable": {"thread_id": "other"}})
    run(code, graph, answer=True)
    assert shop.paid == [80]
