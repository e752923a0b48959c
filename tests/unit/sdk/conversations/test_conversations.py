"""The conversation decoders, on data that the frameworks wrote and on hostile data."""

import asyncio
import json
import pickle
import re
import sys
from random import Random
from uuid import uuid4

import msgspec
import pytest
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._threads.outlining import OutlineMemo, read_outline
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph._decoder.serialization import loads, message_of, split_items

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    NotFoundError,
    Statehouse,
    conversations,
)
from tests.fixtures import nodes
from tests.helpers.background import wait_for_background_work
from tests.helpers.conversations import EXPECTED, load_recording, outline
from tests.helpers.outlines import check_outline
from tests.helpers.shifted_node import ShiftedNode

CHECKPOINT_PREFIX = "langgraph/checkpoint//"
CHAT_AGENTS = ["chat-list", "chat-delta", "chat-transcript"]
# The agent IDs of the recorded sessions of frameworks other than LangGraph.
SESSIONS = [
    "openai-agents/refund",
    "google-adk/shop/ada/refund",
    "claude/shop/refund",
    "pydantic-ai/refund",
]


server = nodes.server


@pytest.fixture(scope="module")
def recorded(server):
    """A client for the whole recording, which tests must not change."""
    with server.client() as client:
        load_recording(client)
        yield client


@pytest.fixture
def client(server):
    with server.client(namespace=uuid4().hex) as client:
        yield client


def texts(conversation):
    return [message.text for message in conversation.messages]


FRAMEWORKS = ("langgraph", "langchain_core", "agents", "pydantic_ai")


@pytest.fixture
def without_frameworks(monkeypatch):
    """Makes importing a framework fail, even if another test has imported it."""
    for name in [*FRAMEWORKS, *sys.modules]:
        if name.partition(".")[0] in FRAMEWORKS:
            monkeypatch.setitem(sys.modules, name, None)


@pytest.mark.usefixtures("without_frameworks")
@pytest.mark.parametrize("agent", EXPECTED)
def test_recorded_conversations_decode_without_their_frameworks(recorded, agent):
    conversation = conversations.read(recorded, agent)
    assert outline(conversation) == EXPECTED[agent]
    assert json.loads(json.dumps(conversation.to_dict()))["agent_id"] == agent
    assert not any(map(sys.modules.get, FRAMEWORKS))


def test_the_asyncio_client_reads_the_same_conversations(server, recorded):
    async def read(agent):
        async with AsyncStatehouse(server.url, namespace=recorded.namespace) as client:
            return await conversations.read(client, agent)

    for agent in ("nested", "pydantic-ai/refund"):
        assert outline(asyncio.run(read(agent))) == EXPECTED[agent]


@pytest.mark.parametrize("agent", ["refund-list", "refund-delta", "refund-transcript", *SESSIONS])
def test_each_message_appears_at_its_commit(recorded, agent):
    for step in conversations.read(recorded, agent).steps:
        for message in step.messages:
            assert message.step_id == step.id
            assert message in conversations.read(recorded, agent, message.commit_ts).messages


def test_interrupts_are_pending_until_the_task_runs_again(recorded):
    _, _, paused, failed, paid, *_ = conversations.read(recorded, "refund-list").steps
    (interrupt,) = conversations.read(recorded, "refund-list", paused.commit_ts).interrupts
    assert interrupt.value == {"approve": {"amount": 80}}
    assert conversations.read(recorded, "refund-list", failed.commit_ts).interrupts == ()
    assert paid.tools == ("refund",)
    assert re.search(r" graph.invoke\(Command\(resume=.*answer}?\), ", paused.resume.code("x"))
    options = f'"thread_id": "x", "checkpoint_id": "{paid.resume.checkpoint_id}"'
    assert paid.resume.code("x").endswith(f'.invoke(None, {{"configurable": {{{options}}}}})')


def test_a_running_subgraph_is_nested_in_its_pending_step(recorded):
    search = conversations.read(recorded, "nested").steps[2].subgraphs[0].steps[1]
    run = conversations.read(recorded, "nested", search.messages[0].commit_ts).runs[-1]
    (pending,) = [step for step in run.steps if step.name == "research"]
    assert (run.status, pending.status) == ("pending", "pending")
    assert texts(pending.subgraphs[0]) == ["look it up", "found it"]


@pytest.mark.parametrize("agent", [*CHAT_AGENTS, *SESSIONS, "refund-delta"])
@pytest.mark.parametrize("limit", [1, 7])
def test_pages_add_up_to_the_full_conversation(recorded, agent, limit):
    full_conversation, page = (
        conversations.read(recorded, agent),
        conversations.read(recorded, agent, limit=limit),
    )
    steps = page.steps
    while page.earlier:
        page = conversations.read(recorded, agent, page.commit_ts, limit=limit, before=page.earlier)
        steps = page.steps + steps
    assert [(step.id, len(step.messages)) for step in steps] == [
        (step.id, len(step.messages)) for step in full_conversation.steps
    ]


@pytest.mark.parametrize("agent", ["chat-list", "chat-transcript"])
def test_a_page_does_not_read_earlier_messages(recorded, agent, monkeypatch):
    results, read = [], Source._read

    async def spy(source, queries, **options):
        results.append(await read(source, queries, **options))
        return results[-1]

    monkeypatch.setattr(Source, "_read", spy)
    assert texts(conversations.read(recorded, agent, limit=3))[0].startswith("question 11")
    assert "question 11" in repr(results)
    assert "question 0" not in repr(results)


def test_branches_compare_as_conversations(client):
    load_recording(client, "refund-list")
    full_conversation = conversations.read(client, "refund-list")
    client.fork("refund-list", "fork", at=full_conversation.steps[1].resume.commit_ts)
    before_edit = conversations.read(
        client, "refund-list", full_conversation.steps[-2].resume.commit_ts
    )
    difference = conversations.read(client, "fork").compare(before_edit)
    assert (len(difference.common), difference.removed) == (2, ())
    assert [message.text for message in difference.added] == ["paid", "refund granted"]
    assert [change.path for change in difference.state] == ["order"]
    assert not full_conversation.compare(full_conversation)


def test_missing_conversation_or_invalid_limit_is_an_error(recorded, client):
    client.put("plain", "record/1", {"a": 1})
    assert conversations.list_paths(client, "plain") == []
    with pytest.raises(NotFoundError, match="has no conversation"):
        conversations.read(client, "plain")
    with pytest.raises(NotFoundError, match="such as ''"):
        conversations.read(recorded, "pydantic-ai/refund", path="other")
    with pytest.raises(InvalidRequestError, match="at least 1"):
        conversations.read(recorded, "nested", limit=0)


@pytest.mark.parametrize(
    ("agent", "prefix"),
    [
        ("openai-agents/refund", "item/"),
        ("google-adk/shop/ada/refund", "event/"),
        ("pydantic-ai/refund", "line/"),
        ("refund-list", "langgraph/channel//messages/"),
    ],
)
def test_an_erased_value_is_a_placeholder_at_every_point(client, agent, prefix):
    load_recording(client, agent)
    before_ts = client.head().commit_ts
    client.erase(agent, key=client.list_keys(agent, prefix=prefix)[0])
    for at in (before_ts, None):
        first = texts(conversations.read(client, agent, at))[0]
        assert (first, first.reason) == ("<erased>", "erased")


def test_an_erased_thread_is_a_placeholder(client):
    load_recording(client, "refund-list")
    client.erase("refund-list", prefix="langgraph/")
    assert texts(conversations.read(client, "refund-list")) == ["<erased>"]


def test_messages_of_deleted_checkpoints_are_not_credited_to_a_later_step(client):
    load_recording(client, "chat-list")
    for key in client.list_keys("chat-list", prefix=CHECKPOINT_PREFIX)[:-1]:
        client.delete("chat-list", key)
    conversation = conversations.read(client, "chat-list")
    earlier, reply = conversation.steps
    assert len(conversation.messages) == 24
    assert (earlier.name, earlier.messages[0].text.reason) == ("earlier messages", "trimmed")
    assert (reply.name, len(reply.messages)) == ("reply", 1)


def test_trimmed_history_leaves_the_current_messages(tmp_path):
    with ShiftedNode(tmp_path) as node:
        node.start()
        with Statehouse(node.url) as client:
            load_recording(client, *CHAT_AGENTS)
            expected = texts(conversations.read(client, "chat-list"))
            client.put("policy", "limit", 100)
            with Chat("ben", client).step() as step:
                step.append({"role": "user", "content": str(step.get("policy", "limit"))})
            Chat("ben", client).append({"role": "assistant", "content": "refunded"})
            client.retention.set(versions=1)
        node.kill()
        node.clock_offset_s = 2 * 24 * 3600
        node.start()
        with Statehouse(node.url) as client:
            client.put("other", "key", 1)
            wait_for_background_work(client, trimmed=True)
            assert (
                conversations.read(client, "chat-list").steps[0].messages[0].text.reason
                == "trimmed"
            )
            for agent in CHAT_AGENTS:
                assert texts(conversations.read(client, agent)) == expected
                assert conversations.decode_commits(client, agent, client.replay(agent))
            (reader,) = conversations.impact(client, "policy", "limit").readers
            assert reader.answer.text == "refunded"


def test_a_removed_session_has_no_conversation(client):
    load_recording(client, "openai-agents/refund")
    before_ts = client.head().commit_ts
    client.remove_agent("openai-agents/refund")
    assert conversations.list_paths(client, "openai-agents/refund") == []
    assert len(conversations.read(client, "openai-agents/refund", before_ts).messages) == 8


def test_claude_follows_the_last_branch_and_nests_subagents(client):
    def append(uuid, parent, kind, path="", **fields):
        entry = {"type": kind, "uuid": uuid, "parentUuid": parent, "message": {"content": uuid}}
        client.append("claude/p/s", f"entry/{path}/", entry | fields)

    client.put("claude/p/s", "summary", {})
    client.put("claude/p/s", "subpath/subagents%2Fagent-7", None)
    append("inner", None, "user", "subagents%2Fagent-7", toolUseResult={"agentId": "7"})
    append("q", None, "user")
    append("a", "q", "assistant", toolUseResult={"agentId": "7"})
    append("abandoned", "a", "user")
    append("reply", "abandoned", "assistant")
    append("again", "a", "user")
    for limit in (None, 2):
        conversation = conversations.read(client, "claude/p/s", limit=limit)
        assert texts(conversation) == ["q", "a", "again"]
    assert texts(conversation.steps[1].subgraphs[0]) == ["inner"]


def append_items(client, agent, prefix, *items):
    for item in items:
        client.append(agent, prefix, item)
    return conversations.read(client, agent)


def test_claude_shows_prompts_that_arrived_during_a_run(client):
    client.put("claude/p/s", "summary", {})
    attachments = [
        {"type": "queued_command", "prompt": "and a refund", "commandMode": "prompt"},
        {"type": "queued_command", "prompt": "task ended", "commandMode": "task-notification"},
        {"type": "todo_reminder"},
    ]
    items = [{"type": "attachment", "attachment": attachment} for attachment in attachments]
    conversation = append_items(client, "claude/p/s", "entry//", *items)
    assert str(conversation) == "user: and a refund\nsystem: task ended"


def test_openai_items_without_plain_text_are_not_empty(client):
    encrypted, hidden, reasoning, search, patch, other = append_items(
        client,
        "openai-agents/s",
        "item/",
        {"__enc__": 1, "v": 1, "kid": "hkdf-v1", "payload": "gAAAA"},
        {"type": "reasoning", "summary": [], "encrypted_content": "gAAAA"},
        {"type": "reasoning", "summary": "in short", "content": "at length"},
        {"type": "file_search_call", "queries": ["limit"], "results": [{"text": "80"}]},
        {"type": "apply_patch_call", "operation": {"path": "a"}},
        {"note": "custom"},
    ).messages
    assert (encrypted.text.reason, hidden.reasoning.reason) == ("encrypted", "encrypted")
    assert reasoning.reasoning == "in short\nat length"
    assert (search.text, other.text) == ('[{"text": "80"}]', '{"note": "custom"}')
    assert patch.tool_calls[0].arguments == {"path": "a"}


def test_adk_events_keep_their_content_and_times(client):
    def content(*parts):
        return {"parts": list(parts)}

    summary = {"compacted_content": content({"text": "Ada wants a refund"})}
    code = {"executable_code": {"code": "1 + 1"}}, {"code_execution_result": {"output": "2"}}
    result = {"function_response": {"name": "pay", "response": {"error": None}}}
    events = [
        {"author": "user", "input_transcription": {"text": "hello"}},
        {"author": "desk", "content": content(*code, {"inline_data": {}})},
        {"author": "desk", "content": content(result)},
        {"author": "desk", "output": {"amount": 80}},
        {"author": "user", "actions": {"compaction": summary}},
    ]
    client.put("google-adk/a/u/s", "session", {})
    items = [event | {"timestamp": 1000 + number} for number, event in enumerate(events)]
    conversation = append_items(client, "google-adk/a/u/s", "event/", *items)
    assert list(map(str, conversation.messages)) == [
        "user: hello",
        "assistant desk: 1 + 1\n2\n[inline_data]",
        'tool pay: {"error": null}',
        'assistant desk: {"amount": 80}',
        "system: Ada wants a refund",
    ]
    assert conversation.steps[-1].name == "compaction"
    assert [run.duration.total_seconds() for run in conversation.runs] == [4]


def test_pydantic_parts_keep_their_content_and_times(client):
    load_recording(client, "pydantic-ai/refund")
    request, response, *_ = client.scan_prefix("pydantic-ai/refund", "line/")
    request_parts = [
        {"part_kind": "speech", "speaker": "user", "transcript": "hello"},
        {"part_kind": "retry-feedback", "content": "again", "timestamp": "2020-01-01T00:00:00Z"},
    ]
    response_parts = [
        {"part_kind": "compaction", "content": "Ada wants a refund"},
        {"part_kind": "builtin-tool-return", "tool_name": "search", "content": "found"},
    ]
    for row, kind, parts in (
        (request, "request", request_parts),
        (response, "response", response_parts),
    ):
        client.put(
            "pydantic-ai/refund", row.key, row.value | {"message": {"kind": kind, "parts": parts}}
        )
    conversation = conversations.read(client, "pydantic-ai/refund")
    assert list(map(str, conversation.messages[:4])) == [
        "user: hello",
        "system (error): again",
        "assistant: Ada wants a refund",
        "tool search: found",
    ]
    assert conversation.steps[0].started_at.year == 2020


def test_langchain_messages_keep_what_providers_store_beside_the_text():
    extras = {"refusal": "no", "reasoning_content": "hmm"}
    refusal = message_of({"type": "ai", "content": "", "additional_kwargs": extras})
    assert (refusal.text, refusal.reasoning) == ("no", "hmm")
    assert message_of({"content": [{"type": "compaction", "content": "so far"}]}).text == "so far"
    assert message_of(["question", "answer"]).text == '["question", "answer"]'


def test_parent_cycles_terminate(client):
    load_recording(client, "refund-delta", "pydantic-ai/refund")
    first, *_, last = client.scan_prefix("refund-delta", CHECKPOINT_PREFIX)
    client.put("refund-delta", first.key, first.value | {"parent": last.value["id"]})
    assert "refund sent" in texts(conversations.read(client, "refund-delta"))
    first, *_, last = client.scan_prefix("pydantic-ai/refund", "line/")
    client.put("pydantic-ai/refund", first.key, first.value | {"parent_id": last.value["id"]})
    assert len(conversations.read(client, "pydantic-ai/refund").messages) == 6


CORRUPTION_ROUNDS = 6
HOSTILE_VALUES = [
    None,
    -1,
    10**15,
    "",
    "x" * 2000,
    [],
    [[]],
    ["a", 10**15],
    {},
    {"type": []},
    1.5,
    True,
]


def corrupted(value, random):
    """Replace one random part of a value."""
    if isinstance(value, bytes):
        position = random.randrange(len(value))
        return value[:position] + random.randbytes(2) + value[position + random.choice((2, 99)) :]
    if isinstance(value, dict | list) and value and random.random() < 0.9:
        corrupt_copy = value.copy()
        name = random.choice(list(value) if isinstance(value, dict) else range(len(value)))
        corrupt_copy[name] = corrupted(value[name], random)
        return corrupt_copy
    return random.choice(HOSTILE_VALUES)


@pytest.mark.parametrize("agent", ["refund-delta", "refund-transcript", "nested", *SESSIONS])
def test_corrupt_data_never_raises(recorded, agent):
    rows, random = recorded.scan_prefix(agent, ""), Random(agent)
    framework = conversations.read(recorded, agent).framework
    for number in range(CORRUPTION_ROUNDS):
        prefix, _, name = agent.rpartition("/")
        corrupt_agent = f"{prefix}/{name}-{number}".lstrip("/")
        with recorded.begin_transaction() as tx:
            conversations.tag_thread(tx, corrupt_agent, framework)
            for row in rows:
                is_intact = random.random() < 0.6 or row.key.startswith(
                    ("record/", "langgraph/new")
                )
                tx.write(
                    corrupt_agent, row.key, row.value if is_intact else corrupted(row.value, random)
                )
        conversation = conversations.read(recorded, corrupt_agent)
        assert json.dumps([run.to_dict() for run in conversation.runs], allow_nan=False)
        assert all(isinstance(line, str) for line in outline(conversation))
        assert conversations.decode_commits(
            recorded, corrupt_agent, recorded.replay(corrupt_agent)
        ).keys() == {tx.commit_ts}


def extension(code, content):
    return msgspec.msgpack.Ext(code, msgspec.msgpack.encode(content))


def test_stored_data_is_never_executed(tmp_path):
    marker = tmp_path / "executed"
    call = msgspec.msgpack.encode(extension(1, ["os", "mkdir", [str(marker)]]))
    assert loads("msgpack", call) == [str(marker)]
    assert loads("pickle", pickle.dumps(marker)) == "<unsupported: pickle>"
    assert not marker.exists()


def test_deep_and_oversized_values_are_placeholders():
    nested = 1
    for _ in range(2000):
        nested = extension(7, nested)
    assert loads("msgpack", msgspec.msgpack.encode(nested)) == "<unsupported: nested too deeply>"
    for kind, data in [
        ("msgpack", b"\x91" * 10**5),
        ("msgpack", b"\xdd\xff\xff\xff\xff"),
        ("json", b"[" * 10**5),
    ]:
        assert loads(kind, data) == "<malformed>"


def test_split_items_finds_the_end_of_every_type():
    sizes = (0, 1, 2, 4, 8, 16, 17, 40, 300, 70_000)
    values = [None, True, 1.5, *(sign * 2**bits for sign in (1, -1) for bits in range(0, 64, 7))]
    for size in sizes:
        values += ["x" * size, b"x" * size, [0] * size, dict.fromkeys(range(size))]
        values.append(msgspec.msgpack.Ext(1, b"x" * size))
    items = [msgspec.msgpack.encode(value) for value in values]
    assert list(split_items(b"".join(items))) == items


def test_a_result_without_its_checkpoint_adds_only_new_messages(recorded):
    """A subgraph returns the messages that it received, too."""
    research = conversations.read(recorded, "nested").steps[-1]
    pending = conversations.read(recorded, "nested", research.commit_ts)
    assert pending.steps[-1].messages == research.messages
    assert pending.messages[0].step_id == pending.steps[0].id


def test_decoded_commits_resume_the_conversation_that_stored_them(recorded):
    decoded = conversations.decode_commits(
        recorded, "pydantic-ai/refund", recorded.replay("pydantic-ai/refund")
    )
    points = [step.resume for commit in decoded.values() for step in commit.steps]
    assert points == [
        step.resume for step in conversations.read(recorded, "pydantic-ai/refund").steps
    ]
    assert 'store.load("fork")' in points[0].code("fork")


def test_entries_that_were_stored_ahead_of_their_conversation_cannot_be_resumed(recorded, client):
    entry = recorded.scan_prefix("pydantic-ai/refund", "line/")[0]
    with client.begin_transaction() as tx:
        tx.write("store", entry.key, entry.value)
        conversations.tag_thread(tx, "store", "pydantic-ai")
    (commit,) = conversations.decode_commits(client, "store", client.replay("store")).values()
    assert [step.resume for step in commit.steps] == [None]


@pytest.mark.parametrize(
    "agent_id", [*SESSIONS, "refund-list", "refund-delta", "nested", "exit", "encrypted"]
)
def test_an_outline_agrees_with_the_full_decoder(recorded, agent_id):
    check_outline(recorded, agent_id, conversations.list_paths(recorded, agent_id)[0])


def test_the_outline_of_a_session_has_whole_runs_and_follows_new_items(client):
    agent_id, memo = "openai-agents/long", OutlineMemo()
    for question, count in (("First", 60), ("Second", 50), ("Third", 1)):
        with client.begin_transaction() as tx:
            tx.append(agent_id, "item/", {"role": "user", "content": question})
            for _ in range(count):
                tx.append(agent_id, "item/", {"role": "assistant", "content": "Working"})
        whole = check_outline(client, agent_id, memo=memo)
    assert [run.totals.steps for run in whole.runs] == [61, 51, 2]
    latest = read_outline(client, agent_id, memo.commit_ts, limit=20)
    assert [(run.input, run.totals.steps) for run in latest.runs] == [("Second", 51), ("Third", 2)]
