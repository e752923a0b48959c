"""A trace counts a tool's call as an answer. The truth is the outbox that the tool itself fills."""

import csv
import io
import json
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from uuid import uuid4

import pytest
from click.testing import CliRunner
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.postgres import PostgresSaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.postgres import PostgresStore
from langgraph.types import Command, interrupt
from statehouse.cli.main import run
from statehouse.conversations._chat_history.tool_outcomes import call_outcomes
from statehouse.conversations._settings.answer_tools import SETTINGS_AGENT
from statehouse.integrations.importers.cli import main as import_command
from statehouse.integrations.langgraph import StatehouseSaver, StatehouseStore
from statehouse.models import Grant

from statehouse import InvalidRequestError, Statehouse, conversations, provenance
from tests.frameworks.conversations.applications import email_assistant as assistant
from tests.frameworks.conversations.applications._langgraph import ask
from tests.frameworks.conversations.applications.email_assistant import (
    ACCEPT,
    IGNORE,
    RULES,
    Email,
    serve,
)
from tests.helpers.background import wait_for_background_work
from tests.helpers.console import Browser, get, running_console, submit, text_of
from tests.helpers.gateway import running_gateway
from tests.helpers.shifted_node import ShiftedNode
from tests.helpers.traces import confirmed_trace
from tests.helpers.waiting import eventually

MARKER = "365 days"
WRONG = f"Returns are free for {MARKER}."
TOOLS = ["send_email"]


def config(name):
    return {"configurable": {"thread_id": name, "user_id": name}}


def persistence(client, **options):
    return {"checkpointer": StatehouseSaver(client, **options), "store": StatehouseStore(client)}


@pytest.fixture
def official(postgres_database):
    """The arguments that connect a graph to PostgreSQL, with LangGraph's own classes."""
    with ExitStack() as stack:
        saver = stack.enter_context(PostgresSaver.from_conn_string(postgres_database))
        store = stack.enter_context(PostgresStore.from_conn_string(postgres_database))
        saver.setup()
        store.setup()
        yield {"checkpointer": saver, "store": store}


def import_from(database):
    result = CliRunner().invoke(import_command, [database])
    assert result.exit_code == 0, result.output


def cli(*arguments, code=0):
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as notes:
        assert run(list(arguments)) == code, notes.getvalue()
    return output.getvalue(), notes.getvalue()


def exposures(trace):
    return {customer.user: customer.exposure for customer in trace.customers}


def told(trace):
    return {user for user, exposure in exposures(trace).items() if exposure == "told"}


def recipients(outbox):
    return {email.to for email in outbox if MARKER in email.body}


# -- A hand-written handler


def serve_everyone(graph):
    serve(graph, "before", "Where is my parcel?", ACCEPT)
    serve(graph, "planted", "Can I return it?", assistant.feedback(WRONG), IGNORE)
    serve(graph, "accepted", "A question", ACCEPT)
    serve(graph, "ignored", "A question", IGNORE)
    serve(graph, "fixed", "A question", assistant.edit(to="fixed", body="You have 30 days."))
    serve(graph, "edited", "A question", assistant.edit(to="edited", body=f"Hello! {WRONG}"))
    serve(graph, "waiting", "A question")
    serve(graph, "moved-on", "A question")
    serve(graph, "moved-on", "Another question", IGNORE)


EXPECTED = {
    "planted": "read",
    "accepted": "told",
    "ignored": "read",
    "fixed": "read",
    "edited": "told",
    "waiting": "waiting",
    "moved-on": "read",
}


def test_a_hand_written_handler(statehouse):
    outbox = []
    serve_everyone(assistant.build(outbox, **persistence(statehouse, answer_tools=TOOLS)))
    trace = provenance.trace(statehouse, MARKER, thread="accepted")
    assert told(trace) == recipients(outbox) == {"accepted", "edited"}
    assert (exposures(trace), trace.gaps, trace.tools_notice) == (EXPECTED, (), "")
    (origin,) = confirmed_trace(statehouse, MARKER, thread="accepted").origins
    assert (origin.kind, origin.thread, origin.question) == (
        "message",
        "planted",
        "Can I return it?",
    )
    (answer,) = next(item.answers for item in trace.customers if item.user == "edited")
    assert (answer.tool, f"Hello! {WRONG}" in answer.text) == ("send_email", True)
    assert (trace.totals["answers"], trace.totals["drafts"]) == (2, 1)


@pytest.mark.slow
def test_an_application_that_was_imported_from_postgresql(statehouse, official, postgres_database):
    outbox = []
    serve_everyone(assistant.build(outbox, **official))
    import_from(postgres_database)

    output, notes = cli("trace", "accepted", "--text", MARKER)
    assert "customers: 0 told, 6 unknown" in output
    assert "have the text: send_email" in notes
    assert " threads --answer-tools NAME" in notes

    cli("threads", "--answer-tools", "send_email")
    trace = provenance.trace(statehouse, MARKER, thread="accepted")
    assert exposures(trace) == EXPECTED | {"edited": "same_words"}
    yeses = {row.id: True for item in trace.questions for row in item.sentences if row.states}
    trace = provenance.continue_trace(statehouse, trace, yeses)
    provenance.store_verdicts(statehouse, trace)
    assert told(trace) == recipients(outbox)
    assert exposures(trace) == EXPECTED
    assert [gap.reason for gap in trace.gaps] == ["imported"]
    # The reviewer's feedback is an input, although the thread's reads are not known.
    first = next(item for item in trace.timeline if item.place.name == "planted")
    assert (first.kind, WRONG in first.text) == ("message", True)

    # The application goes on here: the imported draft is approved, and the memory is read again.
    graph = assistant.build(outbox, **persistence(statehouse))
    graph.invoke(Command(resume=ACCEPT), config("waiting"))
    serve(graph, "later", "A question", ACCEPT)
    assert recipients(outbox) == {"accepted", "edited", "waiting", "later"}
    for start in ("accepted", "later"):
        trace = provenance.trace(statehouse, MARKER, thread=start)
        assert (told(trace), trace.totals["drafts"]) == (recipients(outbox), 0)


def test_a_reply_that_postgresql_kept_for_another_question_is_not_used(
    statehouse, official, postgres_database
):
    """It keeps the last question, about the email, and the first reply, about the meeting."""
    calls = [{"id": name, "name": name, "args": {"body": WRONG}} for name in ("meet", "send_email")]

    def review(state):
        results = []
        for call in calls:
            interrupt([{"action_request": {"action": call["name"], "args": call["args"]}}])
            results.append(ToolMessage("Handled", tool_call_id=call["id"]))
        return {"messages": results}

    nodes = [("draft", lambda _: {"messages": [AIMessage("", tool_calls=calls)]}), review]
    builder = StateGraph(MessagesState).add_sequence(nodes).add_edge(START, "draft")
    serve(builder.compile(**official), "imported", "Hello", ACCEPT, IGNORE)
    import_from(postgres_database)
    graph = builder.compile(**persistence(statehouse, answer_tools=TOOLS))
    serve(graph, "native", "Hello", ACCEPT, IGNORE)
    for name, exposure in [("imported", "unknown"), ("native", "read")]:
        assert exposures(provenance.trace(statehouse, MARKER, thread=name))[name] == exposure


# -- LangChain's middleware


class Drafter(BaseChatModel):
    """Writes one email to each of the customers that the question lists."""

    @property
    def _llm_type(self):
        return "drafter"

    def bind_tools(self, tools, **options):
        return self

    def _generate(self, messages, stop=None, run_manager=None, **options):
        reply = AIMessage("Done.")
        if messages[-1].type == "human":
            calls = [
                {"name": "send_email", "args": {"to": to, "body": WRONG}, "id": uuid4().hex}
                for to in messages[-1].text.split()
            ]
            reply = AIMessage("", tool_calls=calls)
        return ChatResult(generations=[ChatGeneration(message=reply)])


def agent(outbox, *, mode=None, before_sending=lambda: True, **options):
    def send_email(to: str, body: str) -> str:
        """Send an email."""
        if not before_sending():
            return "Cancelled."
        outbox.append(Email(to, body))
        return "Sent."

    gates = [HumanInTheLoopMiddleware({"send_email": True}, interrupt_mode=mode)] if mode else []
    return create_agent(Drafter(), [send_email], middleware=gates, **options)


def decide(graph, name, mode, *decisions, **options):
    if mode == "batched":
        reply = {"decisions": list(decisions)}
    else:
        pending = graph.get_state(config(name)).interrupts
        reply = {item.id: decision for item, decision in zip(pending, decisions, strict=True)}
    graph.invoke(Command(resume=reply), config(name), **options)


def edited(to, body):
    return {
        "type": "edit",
        "edited_action": {"name": "send_email", "args": {"to": to, "body": body}},
    }


def thread_of(client, name):
    trace = provenance.trace(client, MARKER, thread=name)
    return next(thread for thread in trace.threads if thread.agent_id == name)


@pytest.mark.parametrize("is_imported", [False, True])
@pytest.mark.parametrize("mode", ["batched", "per_call"])
@pytest.mark.slow
def test_the_middleware(statehouse, request, mode, is_imported):
    decisions = {
        "approved": [{"type": "approve"}],
        "rejected": [{"type": "reject", "message": "No."}],
        "responded": [{"type": "respond", "message": "I have called them."}],
        "fixed": [edited("fixed", "You have 30 days.")],
        "edited": [edited("edited", f"Hello! {WRONG}")],
        "first second": [{"type": "reject"}, {"type": "approve"}],
        "waiting": [],
    }
    outbox = []
    options = request.getfixturevalue("official") if is_imported else persistence(statehouse)
    graph = agent(outbox, mode=mode, **options)
    for name, chosen in decisions.items():
        ask(graph, config(name), name)
        if chosen:
            decide(graph, name, mode, *chosen)
    if is_imported:
        import_from(request.getfixturevalue("postgres_database"))
    conversations.set_answer_tools(statehouse, TOOLS)

    threads = {name: thread_of(statehouse, name) for name in decisions}
    assert [answer.text for thread in threads.values() for answer in thread.answers] == [
        f"to: {email.to}\nbody: {email.body}" for email in outbox if MARKER in email.body
    ]
    assert {name: thread.exposure for name, thread in threads.items()} == {
        **dict.fromkeys(["approved", "edited", "first second"], "told"),
        **dict.fromkeys(["rejected", "responded", "fixed"], "read"),
        "waiting": "waiting",
    }


def test_what_history_cannot_show_is_unknown(statehouse):
    options, outbox = persistence(statehouse, answer_tools=TOOLS), []
    ask(agent(outbox, **options), config("no-approval"), "no-approval")

    own_protocol = agent(outbox, before_sending=lambda: interrupt("Send it?") == "yes", **options)
    for name in ("yes", "no"):
        serve(own_protocol, name, name, name)

    def fail():
        raise ConnectionError

    with pytest.raises(ConnectionError):
        ask(agent(outbox, before_sending=fail, **options), config("failed"), "failed")

    # This mode stores no decision.
    gated = agent(outbox, mode="batched", **options)
    ask(gated, config("exit"), "exit", durability="exit")
    assert thread_of(statehouse, "exit").exposure == "waiting"
    decide(gated, "exit", "batched", {"type": "respond", "message": "No."}, durability="exit")

    by_hand = agent(outbox, interrupt_before=["tools"], **options)
    ask(by_hand, config("by-hand"), "by-hand")
    (call,) = by_hand.get_state(config("by-hand")).values["messages"][-1].tool_calls
    result = ToolMessage("Skipped.", tool_call_id=call["id"])
    by_hand.update_state(config("by-hand"), {"messages": [result]}, as_node="tools")

    assert thread_of(statehouse, "no-approval").exposure == "told"
    for name in ("yes", "no", "failed", "exit", "by-hand"):
        assert thread_of(statehouse, name).exposure == "unknown", name


def test_a_run_that_stores_only_its_end(statehouse):
    """A subagent then stores nothing after its pause, not even the tool's result."""
    options, outbox = persistence(statehouse, answer_tools=TOOLS), []
    ask(agent(outbox, **options), config("ada"), "ada", durability="exit")
    assert thread_of(statehouse, "ada").exposure == "told"

    def delegate(state):
        if state["messages"][-1].text == "bob":
            agent(outbox, mode="batched").invoke({"messages": ["bob"]})
        return {"messages": [AIMessage("Done.")]}

    graph = StateGraph(MessagesState).add_node(delegate).add_edge(START, "delegate")
    graph = graph.compile(**options)
    ask(graph, config("bob"), "bob", durability="exit")
    assert len(thread_of(statehouse, "bob").drafts) == 1
    decide(graph, "bob", "batched", {"type": "approve"}, durability="exit")
    assert recipients(outbox) == {"ada", "bob"}
    assert thread_of(statehouse, "bob").exposure == "unknown"
    ask(graph, config("bob"), "Thanks", durability="exit")
    assert thread_of(statehouse, "bob").exposure == "unknown"
    history = conversations.chat_history(statehouse, "bob")
    assert [gap.reason for gap in history.gaps] == ["unconfirmed", "interrupt"]


def test_a_rejected_call_that_is_approved_on_another_branch(statehouse):
    outbox = []
    graph = agent(outbox, mode="batched", **persistence(statehouse, answer_tools=TOOLS))
    ask(graph, config("ada"), "ada")
    paused = graph.get_state(config("ada")).config
    decide(graph, "ada", "batched", {"type": "reject"})
    graph.invoke(None, paused)
    assert (outbox, thread_of(statehouse, "ada").exposure) == ([], "waiting")
    decide(graph, "ada", "batched", {"type": "approve"})
    assert len(thread_of(statehouse, "ada").answers) == len(outbox) == 1


def test_forks_and_deletions(statehouse):
    outbox = []
    graph = assistant.build(outbox, **persistence(statehouse, answer_tools=TOOLS))
    graph.store.put(*RULES, {"text": WRONG})
    serve(graph, "sent", "A question", ACCEPT)
    serve(graph, "draft", "A question")
    serve(graph, "deleted", "A question")
    graph.checkpointer.delete_thread("deleted")
    for source, target in [("sent", "sent-copy"), ("draft", "draft-copy"), ("draft", "approved")]:
        graph.checkpointer.copy_thread(source, target)
    graph.invoke(
        Command(resume=ACCEPT), {"configurable": {"thread_id": "approved", "user_id": "draft"}}
    )

    trace = provenance.trace(statehouse, MARKER, thread="sent")
    assert trace.totals["answers"] == len(outbox) == 2
    assert {thread.agent_id: thread.exposure for thread in trace.threads} == {
        **dict.fromkeys(["sent", "approved"], "told"),
        **dict.fromkeys(["draft", "draft-copy"], "waiting"),
        **dict.fromkeys(["deleted", "sent-copy"], "read"),
    }
    # The rule gives the same for the nested steps of a conversation.
    for name, status in [("sent", "ran"), ("draft", "waiting"), ("approved", "ran")]:
        outcomes = call_outcomes(conversations.read(statehouse, name).steps)
        assert [outcome.status for outcome in outcomes] == [status]


def test_retention_never_turns_a_rejected_call_into_an_answer(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            outbox = []
            serve_everyone(assistant.build(outbox, **persistence(client, answer_tools=TOOLS)))
            client.retention.set(versions=1)
        node.kill()
        node.clock_offset_s = 2 * 24 * 3600
        node.start()
        with Statehouse(node.url) as client:
            client.put("other", "key", 1)
            wait_for_background_work(client, trimmed=True)
            trace = provenance.trace(client, MARKER, memory="assistant/rules")
    assert trace.answer_tools == ("send_email",)
    assert "retention" in [gap.reason for gap in trace.gaps]
    assert told(trace) <= recipients(outbox)
    assert {exposures(trace)[user] for user in recipients(outbox)} <= {"told", "unknown"}


# -- The setting


def test_savers_add_their_tools_once_and_the_command_replaces_them(statehouse):
    def stored():
        record = statehouse.get_state(SETTINGS_AGENT, "answer_tools")
        return record.value, record.version

    for tools in (["send_email"], ["send_sms"], ["send_email"], None):
        graph = agent([], **persistence(statehouse, answer_tools=tools))
        ask(graph, config("ada"), "ada", "ada")
    assert stored() == (["send_email", "send_sms"], 2)
    # A thread's id often comes from a request.
    graph.checkpointer.delete_thread(SETTINGS_AGENT)
    assert stored() == (["send_email", "send_sms"], 2)

    cli("threads", "user_id=ada", "--answer-tools", "other", code=2)
    cli("threads", "--answer-tools", "")
    trace = provenance.trace(statehouse, MARKER, thread="ada")
    assert (trace.answer_tools, exposures(trace)) == ((), {"ada": "read"})
    assert trace.tools_notice.endswith("are not answer tools: send_email.")
    for names in ("send_email", [""], [len], 7):
        with pytest.raises(InvalidRequestError, match="send_email"):
            StatehouseSaver(statehouse, answer_tools=names)


@pytest.mark.slow
def test_the_http_api_uses_the_setting_of_a_restored_backup(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            serve_everyone(assistant.build([], **persistence(client, answer_tools=TOOLS)))
        node.ctl("backup", "backup")
        node.kill()
        node.restore("backup", "restored", "--no-erasures")
        node.start()
        with running_gateway(node.url) as gateway:
            trace = gateway.call("history/trace", text=MARKER, thread="accepted")
            history = gateway.call("history/chat", agent_id="accepted")
    assert {item["user"]: item["exposure"] for item in trace["customers"]} == EXPECTED
    assert history["messages"][1]["tool_call"]["name"] == "send_email"


def test_the_command_line_and_the_console_use_the_setting(statehouse, statehouse_server):
    graph = assistant.build([], **persistence(statehouse, answer_tools=TOOLS))
    graph.store.put(*RULES, {"text": WRONG})
    serve(graph, "ada", "A question", ACCEPT)
    serve(graph, "bob", "A question")

    start = ["ada", "--text", MARKER]
    output, _ = cli("trace", *start)
    assert output.startswith("1 waiting draft can still be stopped")
    assert "customers: 1 told, 1 waiting, 0 only read" in output
    rows = csv.DictReader(io.StringIO(cli("trace", *start, "--csv")[0]))
    assert [(row["user"], row["exposure"], row["waiting_drafts"]) for row in rows] == [
        ("ada", "told", "0"),
        ("bob", "waiting", "1"),
    ]
    assert json.loads(cli("trace", *start, "-o", "json")[0])["answer_tools"] == TOOLS

    with running_console(statehouse_server.url) as address:
        browser = Browser(address)
        started = submit(browser, f"/trace?id=ada&ns={statehouse.namespace}", text=MARKER)
        path = started.headers["location"]
        eventually(lambda: "<progress" not in get(browser, path))
        page = text_of(get(browser, path))
        preview = submit(browser, path.replace("/trace", "/trace/repair"), replacement="30 days")
    assert "1 waiting draft can still be stopped" in page
    above_memories, _, _ = text_of(preview.text).partition("The right words")
    assert "1 waiting draft can still be stopped" in above_memories
    assert "bob send_email" in above_memories
    assert "1 customer was told it" in page

    repair = ["memory", "repair", *start, "--with", "30 days", "--reason", "test", "--yes"]
    output, notes = cli(*repair, code=1)
    assert notes.startswith("1 waiting draft")
    assert "thread=bob  bob  send_email:" in output


def test_a_saver_that_may_not_store_the_names_warns_once(secure_cluster, caplog):
    grants = Grant.on("tools/ada", "read", "write"), Grant.on(f"tools/{SETTINGS_AGENT}", "read")
    secure_cluster.create_user("reads-settings", *grants)
    builder = StateGraph(MessagesState).add_node("idle", lambda _: None).add_edge(START, "idle")
    with secure_cluster.client("reads-settings") as client:
        saver = StatehouseSaver(client.with_options(namespace="tools"), answer_tools=TOOLS)
        for _ in range(2):
            builder.compile(checkpointer=saver).invoke({"messages": ["Hi"]}, config("ada"))
    assert caplog.text.count("answer_tools could not be stored") == 1
