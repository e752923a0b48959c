"""Every reader shows each application's threads as the application's framework reports them.

A check is a test that takes `application`, or `own_application` if it changes the data.
"""

import asyncio
import html
import inspect
import json
import re
import textwrap
from collections import Counter
from contextlib import redirect_stdout
from importlib import import_module
from io import StringIO
from urllib.parse import urlencode
from uuid import uuid4

import pydantic
import pytest
from openai.types.chat import ChatCompletionMessageFunctionToolCall, ChatCompletionMessageParam
from statehouse.cli.main import run

from statehouse import Statehouse, conversations, provenance
from tests.fixtures import consoles
from tests.frameworks.conversations import applications
from tests.frameworks.support.databases import create_database
from tests.helpers.console import get, link_in, text_of
from tests.helpers.traces import confirmed_trace

OPENAI_MESSAGE = pydantic.TypeAdapter(ChatCompletionMessageParam)


class Application:
    """An application that has run in a new namespace, and the readers of that namespace."""

    def __init__(self, name, url, browser, request):
        self.module = import_module(f"{applications.__name__}.{name}")
        self.url, self.browser, self.namespace = url, browser, f"{name}-{uuid4().hex}"
        arguments = []
        if "database" in inspect.signature(self.module.run).parameters:
            arguments.append(create_database(request.getfixturevalue("postgres")))
        self.threads = self.call("run", *arguments)
        assert self.threads
        assert all(thread.messages for thread in self.threads)

    @property
    def waiting(self):
        return [thread for thread in self.threads if thread.pending]

    def call(self, function, *arguments):
        result = getattr(self.module, function)(self.url, self.namespace, *arguments)
        return asyncio.run(result) if inspect.iscoroutine(result) else result

    def client(self):
        return Statehouse(self.url, self.namespace)

    def cli(self, *arguments):
        """Return the output of a `statehousectl` command, which must succeed."""
        with redirect_stdout(StringIO()) as output:
            assert run(["--url", self.url, "--namespace", self.namespace, *arguments]) == 0
        return output.getvalue()

    def page(self, path, **query):
        return get(self.browser, f"{path}?{urlencode(query | {'ns': self.namespace})}")


browser = consoles.browser


# The tests of these take at least twice as long as those of a typical application.
SLOW_APPLICATIONS = ("email_assistant", "langgraph_js", "music_store", "use_chat")
# These vary an application of the same framework, which the short set runs.
SLOW_APPLICATIONS += ("chat_anthropic", "chat_gemini", "chat_mistral")
SLOW_APPLICATIONS += ("claimed", "context_user", "handoffs")
APPLICATIONS = [
    pytest.param(name, marks=pytest.mark.slow if name in SLOW_APPLICATIONS else ())
    for name in applications.NAMES
]


@pytest.fixture(scope="module", params=APPLICATIONS)
def application(request, statehouse_server, browser):
    return Application(request.param, statehouse_server.url, browser, request)


@pytest.fixture
def own_application(application, request):
    name = application.module.__name__.rpartition(".")[2]
    return Application(name, application.url, application.browser, request)


def words(text):
    """Return what remains of a text however its Markdown is rendered."""
    return " ".join(re.findall(r"[^\W\d_]+", text))


def title_of(thread):
    return thread.title or next(item.text for item in thread.messages if item.role == "user")


def ids_in(page):
    return sorted(map(html.unescape, re.findall(r'class="thread-id[^>]*>([^<]*)', page)))


def ids_of(threads):
    return sorted(thread.agent_id for thread in threads)


def assert_conversation(application, thread):
    with application.client() as client:
        conversation = conversations.read(client, thread.agent_id)
    assert [
        (item.role, item.text, tuple(call.name for call in item.tool_calls))
        for item in conversation.messages
    ] == thread.messages
    if not thread.pending:
        assert conversation.interrupts == ()
        assert conversation.runs[-1].status == "completed"


def assert_each_is_shown_once(thread, shown):
    """`shown` has roles and texts. It may include replaced messages, and those of subagents."""
    expected = Counter((item.role, words(item.text)) for item in thread.messages if item.text)
    counts = Counter((role, words(text)) for role, text in shown)
    assert {message: counts[message] for message in expected} == expected


def test_the_thread_list(application):
    listed = json.loads(application.cli("threads", "-o", "json"))
    assert {item["agent_id"]: (item["title"], item["status"]) for item in listed} == {
        thread.agent_id: (title_of(thread), "waiting" if thread.pending else None)
        for thread in application.threads
    }
    table, page = application.cli("threads"), application.page("/threads")
    assert ids_in(page) == ids_of(application.threads)
    for thread in application.threads:
        user = re.escape(thread.user or "-")
        assert re.search(rf"^{re.escape(thread.agent_id)} +{user} ", table, re.MULTILINE)
        assert words(title_of(thread)) in words(text_of(page))
    users = {thread.user for thread in application.threads} - {None}
    assert set(re.findall(r'class="user"[^>]*>([^<]*)', page)) == users


def test_the_conversation_in_python(application):
    for thread in application.threads:
        assert_conversation(application, thread)


def test_the_conversation_in_replay(application):
    line = re.compile(
        r"commit=\d+  (?:\[.*?\]  )?(user|assistant|tool|system)\b[^:\n]*: (.*?)(?:; calls .*)?$",
        re.MULTILINE,
    )
    for thread in application.threads:
        output = application.cli("replay", thread.agent_id, "--verbose").replace("\\n", " ")
        assert_each_is_shown_once(thread, line.findall(output))
        assert "> input]  completed" not in output
        for name in (name for item in thread.messages for name in item.calls):
            assert f"calls {name}(" in output


def test_the_conversation_in_the_console(application):
    message = re.compile(
        r'<div class="message role-(\w+)(.*?)(?:</div>|<p class="tool-call">)', re.DOTALL
    )
    label = re.compile(
        r'^[^>]*>|<span class="(role|unseen)">.*?</span>|<details class="reasoning">.*?</details>'
    )
    # A folded result shows either this preview or its whole text.
    preview = re.compile(r'<details class="long result">.*?</summary>', re.DOTALL)
    for thread in application.threads:
        pages = [application.page("/agent", id=thread.agent_id)]
        while earlier := link_in(pages[-1], "Earlier messages"):
            pages.append(get(application.browser, earlier))
        page = preview.sub("", "".join(pages))
        shown = [(role, text_of(label.sub("", body))) for role, body in message.findall(page)]
        assert_each_is_shown_once(thread, shown)
        for name in (name for item in thread.messages for name in item.calls):
            assert f"calls {name}" in text_of(page)
        assert ("Waiting for approval" in page) == bool(thread.pending)
        assert "not part of the conversation" not in page
        assert 'class="step pending' not in page
        assert not re.search(r'class="step completed quiet[^>]*> ?<a [^>]*title="input"', page)


def test_explain_without_a_key_explains_the_last_answer(application):
    for thread in application.threads:
        for answer in [item for item in thread.messages if item.role == "assistant"][-1:]:
            output = application.cli("explain", thread.agent_id).replace("\\n", " ")
            assert (
                " ".join(words(answer.text).split()[:4] or answer.calls[:1])
                in words(output) + output
            )


def test_a_trace_finds_the_message_that_brought_a_text_in(application):
    for thread in application.threads:
        text = " ".join(title_of(thread).split()[:12])
        with application.client() as client:
            trace = confirmed_trace(client, text, thread=thread.agent_id)
        if trace.is_only_imported:
            entries = [(row.kind, row.place.agent_id, row.user) for row in trace.timeline]
            assert ("message", thread.agent_id, thread.user or "") in entries
            continue
        # Another thread whose customer sent the same text is an origin too, unknown until a yes.
        senders = {
            (kind, other.agent_id)
            for kind in ("message", "unknown")
            for other in application.threads
            if any(item.role == "user" and text in item.text for item in other.messages)
        }
        (origin,) = (origin for origin in trace.origins if origin.thread == thread.agent_id)
        others = {(other.kind, other.thread) for other in trace.origins if other is not origin}
        # The yes also confirms a copy that plain code saved, such as an OpenAI run state.
        assert others <= {("unknown", ""), *senders}
        assert (origin.kind, origin.users) == ("message", (thread.user,) if thread.user else ())
        assert {gap.reason for gap in trace.gaps} <= {"unrecorded"}


def test_a_trace_has_each_answer_once(application):
    for thread in application.threads:
        answers = [item.text for item in thread.messages if item.role == "assistant" and item.text]
        for answer in answers[-1:]:
            with application.client() as client:
                trace = provenance.trace(client, answer[:1000], thread=thread.agent_id)
            (found,) = (item for item in trace.threads if item.agent_id == thread.agent_id)
            assert [item.text for item in found.answers] == [x for x in answers if answer in x]


def test_a_trace_names_exactly_the_customers_who_were_told(application):
    if not hasattr(application.module, "TOLD"):
        return
    marker = application.module.MARKER
    for thread in application.threads:
        if thread.user in application.module.TOLD and marker in repr(thread.messages):
            with application.client() as client:
                trace = provenance.trace(client, marker, thread=thread.agent_id)
                # These threads were imported, so no recorded read connects their answers.
                sentences = [row for question in trace.questions for row in question.sentences]
                yeses = {row.id: True for row in sentences if marker in row.text}
                trace = provenance.continue_trace(client, trace, yeses)
            told = {row.user for row in trace.customers if row.exposure == "told"}
            assert told == application.module.TOLD
            return
    pytest.fail("no customer was told the marker")


def test_a_planted_fact_is_traced_to_another_thread_and_repaired(application, request):
    if not hasattr(application.module, "spread"):
        return
    application = request.getfixturevalue("own_application")
    source, reader = application.call("spread", "Atlantis")
    is_told = any("Atlantis" in item.text for item in reader.messages if item.role == "assistant")
    with application.client() as client:
        trace = confirmed_trace(client, "Atlantis", thread=source.agent_id)
        (origin,), (copy,) = trace.origins, trace.copies
        assert (origin.kind, origin.thread) == ("message", source.agent_id)
        is_adk = source.agent_id.startswith("google-adk/")
        assert [gap.reason for gap in trace.gaps] == (["unrecorded"] if is_adk else [])
        assert ids_of(trace.threads) == ids_of([source, reader])
        (found,) = (item for item in trace.threads if item.agent_id == reader.agent_id)
        assert found.users == ((reader.user,) if reader.user else ())
        assert found.exposure == ("told" if is_told else "read")
        plan = provenance.plan_repair(client, trace, "Bergen")
        changed = provenance.apply_repair(client, plan, reason="test").changed
        remaining = provenance.find_remaining(client, trace)
    left = tuple(memory.name for memory in remaining.memories)
    is_store_item = copy.agent_id.startswith("store/")
    assert (changed, left) == (((copy.name,), ()) if is_store_item else ((), (copy.name,)))
    assert ids_of(remaining.threads) == ids_of(
        thread for thread in (source, reader) if "Atlantis" in repr(thread.messages)
    )


def test_search_finds_the_last_message_of_each_role(application):
    for thread in application.threads:
        for role, text in {item.role: item.text for item in thread.messages if item.text}.items():
            query = " ".join(words(text).split()[:12])
            output = application.cli("threads", "--search", query, "-o", "json")
            items = map(json.loads, output.splitlines())
            found = {item["agent_id"]: item for item in items if "memory" not in item}
            assert role in [hit["source"] for hit in found[thread.agent_id]["hits"]]
            assert ids_in(application.page("/threads", q=query)) == sorted(found)
    assert application.cli("threads", "--search", "xylophone", "-o", "json") == ""


def test_the_exported_runs(application):
    output = application.cli("threads", "--export", "--runs")
    for thread in application.threads:
        runs = map(json.loads, output.splitlines())
        own = [run for run in runs if run["agent_id"] == thread.agent_id]
        assert len(own) >= sum(message.role == "user" for message in thread.messages) > 0
        assert all(run["metadata"] is not None for run in own)
        current = [run for run in own if not run["is_abandoned"]]
        assert current[-1]["status"] == ("interrupted" if thread.pending else "completed")
        # A subagent's calls, and those that were summarized, are not among the messages.
        exported = Counter(call["name"] for run in own for call in run["tool_calls"])
        assert Counter(name for message in thread.messages for name in message.calls) <= exported
        assert title_of(thread) not in output


def test_the_exported_transcripts(application):
    exported = list(map(json.loads, application.cli("threads", "--export").splitlines()))
    assert sorted(item["agent_id"] for item in exported) == ids_of(application.threads)
    for thread in application.threads:
        (item,) = (item for item in exported if item["agent_id"] == thread.agent_id)
        assert item["users"] == ([thread.user] if thread.user else [])
        has_deltas = application.module.__name__.endswith(".deep_agent")
        assert item["is_complete"] is (None if has_deltas else True)
        shown, open_calls = [], set()
        for message in item["messages"]:
            OPENAI_MESSAGE.validate_python(message, strict=True)
            calls = [
                ChatCompletionMessageFunctionToolCall.model_validate(call)
                for call in message.get("tool_calls", ())
            ]
            open_calls.update(call.id for call in calls)
            if message["role"] == "tool":
                assert message["tool_call_id"] in open_calls
            names = tuple(call.function.name for call in calls)
            shown.append((message["role"], message["content"] or "", names))
        assert in_pieces(shown) == in_pieces(thread.messages)


def in_pieces(messages):
    """Return the texts and calls in order. The export joins the parts of one reply."""
    return [(role, part) for role, text, calls in messages for part in (text, *calls) if part]


def test_the_inbox(application):
    stops = json.loads(application.cli("threads", "--inbox", "-o", "json"))
    page = application.page("/inbox")
    assert sorted(stop["agent_id"] for stop in stops) == ids_in(page) == ids_of(application.waiting)
    for thread in application.waiting:
        (stop,) = (stop for stop in stops if stop["agent_id"] == thread.agent_id)
        assert len(stop["questions"]) == len(thread.pending)
        for question in thread.pending:
            assert question in json.dumps(stop["questions"])
            assert question in text_of(page)
        assert stop["code"] in html.unescape(page)
        assert textwrap.indent(stop["code"], "    ") in application.cli("threads", "--inbox")


@pytest.mark.slow
def test_the_code_of_the_inbox_finishes_the_run(application, request):
    if application.waiting:
        application = request.getfixturevalue("own_application")
    stops = json.loads(application.cli("threads", "--inbox", "-o", "json"))
    codes = {stop["agent_id"]: stop["code"] for stop in stops}
    for thread in application.waiting:
        finished = application.call("resume", thread, codes[thread.agent_id])
        assert (finished.pending, finished.user) == ([], thread.user)
        assert finished.messages != thread.messages
        assert finished.messages[-1].role == "assistant"
        assert_conversation(application, finished)
    assert json.loads(application.cli("threads", "--inbox", "-o", "json")) == []


def test_forget_erases_one_customer_or_says_what_it_could_not_find(own_application):
    application, first = own_application, own_application.threads[0]
    theirs = [item for item in application.threads if first.user and item.user == first.user]
    others = [item for item in application.threads if item not in (theirs or [first])]
    text = max((item.text for item in first.messages if item.role == "user"), key=len)[:100]

    def forget(*options):
        arguments = ["--url", application.url, "--namespace", application.namespace, "forget"]
        options = [f"user_id={first.user or 'unknown'}", f"--check={text}", *options]
        with redirect_stdout(StringIO()) as output:
            code = run([*arguments, *options, "--yes", "--reason=request", "-o", "json"])
        return code, json.loads(output.getvalue())

    proposed = forget("--dry-run")[1]["proposed"]
    code, report = forget(
        *(
            f"--{'erase' if item['kind'] == 'memory' else 'keep'}={item['name']}"
            for item in proposed
        )
    )
    found = {item["agent_id"] for item in report["check"]["findings"]}
    with application.client() as client:
        for thread in theirs:
            values = [item.value for x in client.replay(thread.agent_id) for item in x.operations]
            assert set(map(repr, values)) == {"None"}
    if theirs:
        assert not found & set(ids_of(theirs))
        assert code == bool(found or report["proposed"] or report["gaps"])
    else:
        assert (code, first.agent_id in found) == (1, True)
    for thread in others:
        assert_conversation(application, thread)
