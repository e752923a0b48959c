"""The code of the inbox and of a fork decides nothing and repeats nothing, however it is pasted."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from statehouse.conversations._threads import overview
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import LeaseHeldError, Statehouse, conversations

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
    return overview.inbox_cards(client, [thread], client.head().commit_ts)[0].stop.code


def fork_code(client, number):
    step = conversations.read(client, "t").steps[number]
    return conversations.fork(client, "t", step, "trial").code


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


@pytest.mark.parametrize("code_of", [inbox_code, lambda client: fork_code(client, -1)])
def test_a_second_person_is_refused_while_the_first_one_pays(statehouse, code_of):
    paid, second = [], []

    def refund(state):
        interrupt("Refund 80 euros?")
        paid.append(80)
        if len(paid) == 1:
            with ThreadPoolExecutor() as pool:
                second.append(pool.submit(run, code, compiled(statehouse, refund), answer=True))

    graph = compiled(statehouse, refund)
    say(graph)
    code = code_of(statehouse)
    run(code, graph, answer=True)
    assert isinstance(second[0].exception(), LeaseHeldError)
    assert paid == [80]
    assert statehouse.leases.list() == []


def test_the_code_is_refused_while_the_application_runs_a_turn(statehouse):
    shop = Shop()
    graph = compiled(statehouse, shop.ask)
    say(graph)
    code = inbox_code(statehouse)
    with graph.checkpointer.claim("t"), pytest.raises(LeaseHeldError):
        run(code, graph, answer=True)
    assert shop.paid == []


def test_the_application_waits_while_the_code_pays(statehouse):
    def refund(state):
        interrupt("Refund 80 euros?")
        with (
            pytest.raises(LeaseHeldError, match="resume"),
            graph.checkpointer.claim("t", timeout=0),
        ):
            pass
        turns.append(pool.submit(next_turn))
        return {"messages": [("ai", "Paid.")]}

    def next_turn():
        with graph.checkpointer.claim("t", timeout=60):
            return graph.get_state(CONFIG).values["messages"][-1].text

    graph, turns = compiled(statehouse, refund), []
    say(graph)
    with ThreadPoolExecutor() as pool:
        run(inbox_code(statehouse), graph, answer=True)
    assert [turn.result() for turn in turns] == ["Paid."]


@pytest.mark.parametrize("code_of", [inbox_code, lambda client: fork_code(client, -1)])
def test_a_node_can_write_to_its_own_thread_with_any_client(statehouse, url, code_of):
    paid = []

    def refund(state, config):
        interrupt("Refund 80 euros?")
        thread_id = config["configurable"]["thread_id"]
        with Statehouse(url, namespace=statehouse.namespace) as other:
            for name, client in {"own": statehouse, "other": other}.items():
                client.effect(thread_id, "run", name, lambda: paid.append(40))
                client.put(thread_id, "title", "Refunded")

    graph = compiled(statehouse, refund)
    say(graph)
    run(code_of(statehouse), graph, answer=True)
    assert paid == [40, 40]


def test_a_forks_answer_goes_only_to_the_question_of_its_step(statehouse):
    shop, answers = Shop(), []
    check = compiled(None, lambda _: answers.append(interrupt("Is the address right?")))
    builder = StateGraph(MessagesState).add_node("ask", shop.ask).add_node("check", check)
    builder.add_edge(START, "ask").add_edge(START, "check")
    graph = builder.compile(StatehouseSaver(statehouse))
    say(graph, durability="sync")
    (outer,) = [step for step in conversations.read(statehouse, "t").steps if step.name == "check"]
    for number, step in enumerate([outer, outer.subgraphs[0].steps[-1]]):
        run(conversations.fork(statehouse, "t", step, f"trial{number}").code, graph, answer="yes")
    assert (answers, shop.paid) == (["yes", "yes"], [])


def stop(client):
    (thread,) = conversations.find_threads(client)
    return overview.inbox_cards(client, [thread], client.head().commit_ts)[0].stop


def answers_in(details):
    return [(item.question.value, item.answer) for item in details.answers]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("fails_before_asking", [False, True])
def test_a_failure_shows_the_answer_that_its_retry_uses(statehouse, is_nested, fails_before_asking):
    outages, used = [], []

    def refund(state):
        if fails_before_asking and outages:
            raise outages.pop()
        answer = interrupt("Refund 80 euros?")
        if outages:
            raise outages.pop()
        used.append(answer)

    graph = compiled(statehouse, compiled(None, refund) if is_nested else refund)
    say(graph)
    assert stop(statehouse).answers == ()
    outages += [TimeoutError(), TimeoutError()]
    for argument in (Command(resume="granted"), None):
        with pytest.raises(TimeoutError):
            graph.invoke(argument, CONFIG)
    details = stop(statehouse)
    run(details.code, graph)
    assert answers_in(details) == [("Refund 80 euros?", answer) for answer in used]
    assert used == ["granted"]


def test_a_second_question_shows_the_answer_to_the_first(statehouse):
    graph = compiled(statehouse, Shop().ask_twice)
    say(graph)
    run(inbox_code(statehouse), graph, answer="yes")
    assert answers_in(stop(statehouse)) == [("Is the order right?", "yes")]
