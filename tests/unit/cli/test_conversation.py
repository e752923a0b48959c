"""`replay`, `tail`, `diff` and `explain` on the agents of framework integrations."""

import json

import pytest

from statehouse import conversations
from tests.helpers.conversations import load_recording

THREAD = "refund-list"
LINES = [
    "[input]  user: parcel is lost",
    '[model]  assistant: calls refund({"amount": 80})',
    '[tools]  interrupted: {"approve": {"amount": 80}}',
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
    assert content(ctl("replay", THREAD, "--limit", 2)) == LINES[:2]
    assert content(ctl("tail", THREAD, "-n", 7)) == LINES[-7:]
    assert "  [input]  user: parcel is lost" in ctl("replay", THREAD, "--step", stdin="n\n").lines


def test_raw_and_json_show_the_stored_events(ctl, client, steps):
    events = list(client.replay(THREAD))
    raw = "\n".join(map(repr, events)).splitlines()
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
    assert deletion == "deleted 1 keys"


def test_subgraph_steps_are_prefixed(ctl, client):
    load_recording(client, "nested")
    assert "[research > search]  assistant: found it" in content(ctl("replay", "nested"))


def test_a_subgraphs_messages_are_not_repeated_under_its_parent(ctl, client):
    load_recording(client, "nested")
    lines = content(ctl("replay", "nested"))
    assert [line for line in lines if "found" in line] == [
        "[research > search]  assistant: found it"
    ]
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


def test_diff_names_the_conversations_of_a_store(ctl, client, ts):
    load_recording(client, "pydantic-ai")
    assert ctl("diff", "pydantic-ai", ts(1)).lines[:3] == [
        "conversation refund",
        "+ user: another one",
        "+ assistant: calls ask_manager({})",
    ]
