"""`replay`, `tail`, `diff` and `explain` on the agents of framework integrations."""

import json
import re
from copy import deepcopy

import pytest
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from statehouse.integrations.chat import Chat
from statehouse.integrations.langgraph import StatehouseSaver
from statehouse.models.events import format_event_changes

from statehouse import conversations
from tests.helpers.conversations import load_recording

THREAD = "refund-list"
LINES = [
    "[input]  user: parcel is lost",
    '[model]  assistant: calls refund({"amount": 80})',
    '[tools]  waiting: {"approve": {"amount": 80}}',
    "[tools]  answered: true",
    "[tools]  failed: RuntimeError('bank is closed')",
    "[tools]  tool refund: paid",
    '[tools]  order = {"total": "80.50", "day": "2031-05-01"}',
    "[model]  assistant: refund granted",
    "[update_state]  removed user: parcel is lost",
    "[update_state]  edited assistant: refund sent",
]


@pytest.fixture
def steps(client):
    load_recording(client, THREAD)
    return conversations.read(client, THREAD).steps


def content(result):
    """The lines without their time and commit_ts."""
    return [line.split("  ", 2)[2] for line in result.lines]


def test_replay_and_tail_show_each_step_once(ctl, steps):
    assert content(ctl("replay", THREAD)) == LINES
    assert content(ctl("replay", THREAD, "--limit", 7)) == LINES[-7:]
    assert content(ctl("replay", THREAD, "--start-ts", 1, "--limit", 2)) == LINES[:2]
    assert content(ctl("tail", THREAD, "-n", 7)) == LINES[-7:]
    assert "  [input]  user: parcel is lost" in ctl("replay", THREAD, "--step", stdin="n\n").lines


def test_the_last_lines_do_not_repeat_steps_whose_checkpoints_came_late(ctl, client):
    # LangGraph commits in the background, so tasks can get ahead of the checkpoints.
    class LateSaver(StatehouseSaver):
        def put(self, config, checkpoint, *arguments):
            late.append((config, deepcopy(checkpoint), *arguments))
            return {"configurable": config["configurable"] | {"checkpoint_id": checkpoint["id"]}}

        def put_writes(self, *arguments, **options):
            writes.append((arguments[0]["configurable"]["checkpoint_id"], arguments, options))

    late, writes = [], []
    builder = StateGraph(MessagesState).add_sequence(
        [
            ("model", lambda state: {"messages": [("ai", "one moment")]}),
            ("ask", lambda state: interrupt("Refund?")),
        ]
    )
    graph = builder.add_edge(START, "model").compile(checkpointer=LateSaver(client))
    graph.invoke({"messages": ["hello"]}, {"configurable": {"thread_id": "t"}}, durability="sync")
    # LangGraph's threads deliver these in any order.
    for _, arguments, options in sorted(writes, key=lambda write: write[0]):
        StatehouseSaver(client).put_writes(*arguments, **options)
    for arguments in late:
        StatehouseSaver(client).put(*arguments)
    lines = ctl("replay", "t").lines
    assert "waiting" in lines[-1]
    for count in (1, 2):
        assert ctl("replay", "t", "--limit", count).lines == lines[-count:]
        assert ctl("tail", "t", "-n", count).lines == lines[-count:]


def test_raw_and_json_show_the_stored_events(ctl, client, steps):
    events = list(client.replay(THREAD))
    changes = client.replay(THREAD, with_before=True)
    raw = [line for event in changes for line in format_event_changes(event)]
    assert ctl("replay", THREAD, "--raw").lines == raw
    assert ctl("tail", THREAD, "--raw").lines == raw[-10:]
    as_json = ctl("replay", THREAD, "--json").lines
    assert list(map(json.loads, as_json)) == [event.to_dict() for event in events]


def test_other_keys_and_deletions_are_still_shown(ctl, client, steps):
    client.put(THREAD, "note", "mine")
    client.delete(THREAD, client.list_keys(THREAD, prefix="langgraph/checkpoint/")[0])
    *decoded, note, deletion = content(ctl("replay", THREAD))
    assert decoded == LINES
    assert "key=note" in note
    assert deletion == "deleted 1 key"


def test_a_thread_without_branches_is_not_decoded_twice(ctl, steps, monkeypatch):
    monkeypatch.delattr(conversations, "read")
    assert content(ctl("replay", THREAD)) == LINES


def test_subgraph_steps_are_prefixed(ctl, client):
    load_recording(client, "nested")
    path = conversations.list_paths(client, "nested")[1]
    label = path[: len("research:") + 6]
    assert f"[{label} > search]  assistant: found it" in content(ctl("replay", "nested"))


def test_a_subgraphs_messages_are_not_repeated_under_its_parent(ctl, client):
    load_recording(client, "nested")
    lines = content(ctl("replay", "nested"))
    (found,) = [line for line in lines if "found" in line]
    assert re.fullmatch(r"\[research:\w{6} > search]  assistant: found it", found)
    assert '[research]  notes = ["yes"]' in lines


def test_sessions_show_removals_and_escape_control_characters(ctl, client):
    session = "openai-agents/s"
    client.append(session, "item/", {"role": "user", "content": "a\n\x1b[2Jb" + "c" * 200})
    client.delete(session, client.list_keys(session)[0])
    added, removed = content(ctl("replay", session))
    assert added.startswith("[input]  user: a\\n\\x1b[2Jb")
    assert added.endswith("...")
    assert removed.startswith("removed user: a")
    assert content(ctl("replay", session, "--verbose"))[0].endswith("c" * 200)


def test_diff_compares_conversations(ctl, client, steps):
    failed, granted = steps[3].commit_ts, steps[5].resume.commit_ts
    assert ctl("diff", THREAD, failed, granted).lines == [
        "+ tool refund: paid",
        "+ assistant: refund granted",
        '+ order: {"total":"80.50","day":"2031-05-01"}',
        "- [tools]  failed: RuntimeError('bank is closed')",
    ]
    assert ctl("diff", THREAD, failed, "--raw").lines == client.diff(THREAD, failed).lines()
    client.fork(THREAD, "fork", at=granted)
    assert "- assistant: refund granted" in ctl("diff", "fork", "--with", THREAD).lines


def test_explain_shows_the_steps_of_each_commit(ctl, client, steps):
    key, at = "langgraph/newest/", steps[5].resume.commit_ts
    client.put("audit", "verdict", "wrong", caused_by=[at, steps[3].commit_ts])
    text = "\n".join(ctl("explain", "audit", "verdict").lines)
    assert "[tools]  failed: RuntimeError('bank is closed')" in text
    assert "[model]  assistant: refund granted" in text
    assert "bytes>" not in text
    assert ctl("explain", THREAD, key, "--raw").lines == client.explain(THREAD, key).tree()


def test_forks_and_removed_threads_replay(ctl, client, steps):
    client.fork(THREAD, "fork", at=steps[1].resume.commit_ts)
    assert content(ctl("replay", "fork"))[:2] == LINES[:2]
    client.remove_agent(THREAD)
    assert content(ctl("replay", THREAD))[:-1] == LINES


def test_an_erased_thread_replays_as_placeholders(ctl, client, steps):
    client.erase(THREAD, everything=True)
    lines = content(ctl("replay", THREAD))
    assert any(line.endswith("<erased>") for line in lines)
    assert not any("parcel" in line or "malformed" in line for line in lines)


def test_keys_that_only_resemble_an_integration_are_shown(ctl, client, steps):
    client.put(THREAD, "record/1", "mine")
    assert "key=record/1" in ctl("tail", THREAD, "-n", 1).out
    assert '+ record/1  v1  "mine"' in ctl("diff", THREAD, steps[0].commit_ts).lines


@pytest.mark.parametrize(
    ("agent", "key"),
    [
        ("crm", "record/42"),
        ("crm", "line/a/000000000000"),
        ("crm", "langgraph/settings"),
        ("chat/42", "item/1"),
        ("openai-agents/42", "item/1"),
        ("claude/notes", "summary"),
        ("google-adk/shop/ada/1", "session"),
    ],
)
def test_an_applications_key_is_not_claimed_for_its_name(ctl, client, agent, key):
    for number in range(30):
        with client.begin_transaction() as tx:
            tx.get_state(agent, key)
            tx.write(agent, key, {"limit": number})
    with client.begin_transaction() as tx:
        tx.get_state(agent, key)
        for number in range(50):  # So many inputs are summarized.
            tx.list_keys("bot", prefix=f"{number}/")
        tx.write("bot", "decision", "refund")
    assert conversations.list_paths(client, agent) == []
    assert conversations.decode_commits(client, agent, client.replay(agent)) == {}
    assert ctl("replay", agent).lines == ctl("replay", agent, "--raw").lines
    summary = ctl("explain", "bot", "decision").lines
    assert summary[-1].startswith("Add --full")
    assert f"read {agent}/{key} v30  changed  | limit: 29" in summary


def test_a_commit_belongs_to_its_chat_and_not_to_a_key_with_a_frameworks_name(client):
    with Chat("ben", client).step() as step:
        step.put("a-crm", "record/42", {"limit": 1})
        step.put("policy", "limit", 1)
        step.append({"role": "assistant", "content": "Noted."})
    assert conversations.written_by(client, "policy", "limit", 1).agent_id == "chat/ben"
