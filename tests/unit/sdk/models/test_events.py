"""Formatting events as text and JSON, and rebuilding state from them."""

import json
from dataclasses import replace
from datetime import UTC, datetime
from hashlib import sha256

import pytest
from statehouse.models.events import (
    ErasureChange,
    LabelChange,
    LeaseChange,
    Metadata,
    Operation,
    RemovalChange,
    ReplayEvent,
    format_event_pretty,
    format_event_verbose,
    replay_state,
)
from statehouse.models.state import Snapshot, StateResult, state_hash

TIMESTAMP = datetime(2026, 3, 4, 5, 6, 7, 890, tzinfo=UTC)
LINE_PREFIX = "2026-03-04 05:06:07Z  commit=34"


def event(*operations, **fields):
    fields = {"agent_id": "agent-1", "committed_at": TIMESTAMP} | fields
    return ReplayEvent("0123456789abcdef", 34, list(operations), **fields)


def pretty(*operations, **fields):
    return list(format_event_pretty(event(*operations, **fields)))


def test_a_line_has_time_agent_operation_key_version_and_summary():
    assert pretty(Operation("memory", {"x": 1}, 2)) == [
        f'{LINE_PREFIX}  agent=agent-1  WRITE  key=memory                v=2  {{"x":1}}'
    ]


def test_line_ends_with_actor_and_reason():
    metadata = Metadata(actor="me", reason="it\nrained", run_id="r1", tool_call_id="t1")
    (line,) = pretty(Operation("k", 1, 1), metadata=metadata)
    assert line.endswith("v=1  1  me: it\\nrained  run=r1  tool=t1")
    (line,) = pretty(
        Operation("", None, 1, system_change=LabelChange("then", 5)), metadata=metadata
    )
    assert line.endswith("SYSTEM  label then -> commit 5  me: it\\nrained  run=r1  tool=t1")


def test_delete_has_no_summary_and_a_padded_kind():
    assert pretty(Operation("k", None, 3, deleted=True)) == [
        f"{LINE_PREFIX}  agent=agent-1  DEL    key=k                     v=3"
    ]


def test_written_none_has_a_summary():
    assert pretty(Operation("k", None, 1))[0].endswith("v=1  null")


def test_namespace_is_shown_unless_it_is_the_default():
    assert pretty(Operation("k", 1, 1), namespace="prod")[0].startswith(
        f"{LINE_PREFIX}  ns=prod  agent=agent-1  WRITE"
    )


def test_names_are_never_truncated():
    (line,) = pretty(Operation("k" * 300, 1, 1), agent_id="a" * 300)
    assert f"agent={'a' * 300}  WRITE  key={'k' * 300}  v=1" in line


@pytest.mark.parametrize(
    ("key", "word"),
    [
        ("tool/x", "TOOL "),
        ("note/x", "NOTE "),
        ("annotation/x", "NOTE "),
        ("final/x", "FINAL"),
        ("answer/x", "FINAL"),
        ("tools", "WRITE"),
    ],
)
def test_key_prefix_determines_the_kind_even_for_a_delete(key, word):
    assert f"  {word}  key={key}" in pretty(Operation(key, 1, 1))[0]
    if word != "WRITE":
        assert f"  {word}  key={key}" in pretty(Operation(key, None, 1, deleted=True))[0]


def test_verbose_shows_transaction_index_and_full_value():
    lines = list(
        format_event_verbose(
            event(Operation("tool/x", {"a": [1]}, 2), Operation("k", None, 3, deleted=True))
        )
    )
    assert lines == [
        f"{LINE_PREFIX}  agent=agent-1  WRITE  key=tool/x  v=2  txn=0123456789abcdef  event=0\n"
        '  payload: {\n    "a": [\n      1\n    ]\n  }',
        f"{LINE_PREFIX}  agent=agent-1  DELETE  key=k  v=3  txn=0123456789abcdef  event=1",
    ]


def test_printing_an_event_gives_its_lines():
    result = event(Operation("k", 1, 1), Operation("l", 2, 1))
    assert repr(result).splitlines() == list(format_event_pretty(result))
    assert "0123456789abcdef" in repr(event())


def test_to_dict_is_json_with_the_documented_fields():
    result = event(
        Operation("k", {"x": "ä"}, 1),
        Operation("raw", b"\xff", 2),
        metadata=Metadata(actor="me"),
        hash=b"\x01",
    )
    assert json.loads(json.dumps(result.to_dict())) == {
        "txn_id": "0123456789abcdef",
        "commit_ts": 34,
        "committed_at": "2026-03-04T05:06:07.000890+00:00",
        "namespace": "default",
        "agent_id": "agent-1",
        "metadata": {"actor": "me"},
        "hash": "01",
        "operations": [
            {"key": "k", "value": {"x": "ä"}, "version": 1, "deleted": False},
            {"key": "raw", "value": None, "value_base64": "/w==", "version": 2, "deleted": False},
        ],
    }


def test_multi_agent_replay_shows_the_agent_of_each_operation():
    result = event(Operation("k", 1, 1, namespace="n", agent_id="b"), agent_id="")
    assert result.to_dict()["operations"][0]["agent_id"] == "b"
    assert "agent=b" in repr(result)


# -- Rebuilding state from events


def event_at(commit_ts, *operations):
    return ReplayEvent(f"t{commit_ts}", commit_ts, list(operations), agent_id="a")


EVENTS = [
    event_at(3, Operation("b", 1, 1), Operation("a", {"x": [1.0, None]}, 1)),
    event_at(5, Operation("b", 2, 2), Operation("b", 3, 3), Operation("gone", b"\x00", 1)),
    event_at(6, Operation("", None, 1, system_change=LabelChange("then", 5))),
    event_at(8, Operation("gone", None, 2, deleted=True), Operation("ü", b"\xff", 1)),
]


def test_replay_state_applies_writes_and_deletes():
    state = replay_state(EVENTS)
    assert {
        key: (record.value, record.version, record.commit_ts)
        for key, record in state.records.items()
    } == {
        "a": ({"x": [1.0, None]}, 1, 3),
        "b": (3, 3, 5),
        "ü": (b"\xff", 1, 8),
    }
    assert list(state.records) == ["a", "b", "ü"]
    assert (state.namespace, state.agent_id, state.commit_ts) == ("default", "a", 8)


@pytest.mark.parametrize(
    ("operation", "keys"),
    [
        (Operation("", None, 1, system_change=RemovalChange()), []),
        (Operation("b", None, 4, erased=True), ["a", "ü"]),
        (Operation("", None, 1, system_change=ErasureChange(key="b")), ["a", "ü"]),
        (Operation("", None, 1, system_change=ErasureChange(prefix="ü")), ["a", "b"]),
        (Operation("", None, 1, system_change=ErasureChange(before=5)), ["b", "ü"]),
    ],
)
def test_replay_state_applies_removals_and_erasures(operation, keys):
    assert list(replay_state([*EVENTS, event_at(9, operation)]).records) == keys


def test_no_events_give_an_empty_state():
    assert replay_state([]).records == {}
    assert len(state_hash(replay_state([]))) == 32


def test_state_hash_ignores_commit_times():
    state = replay_state(EVENTS)
    later_records = {
        key: replace(record, commit_ts=99, served_at=99) for key, record in state.records.items()
    }
    reordered = dict(reversed(later_records.items()))
    assert state_hash(Snapshot("other", "b", 99, reordered)) == state_hash(state)


def snapshot_with(value, version=1, key="k"):
    return Snapshot("n", "a", 1, {key: StateResult(value, version, 1, True, key)})


def test_state_hash_is_stable():
    parts = [b"k", b"json", '{"a":"ü"}'.encode(), b"12"]
    encoded = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
    assert state_hash(snapshot_with({"a": "ü"}, version=12)) == sha256(encoded).digest()


@pytest.mark.parametrize(
    "other",
    [
        snapshot_with("1"),
        snapshot_with(1.0),
        snapshot_with(True),
        snapshot_with(b"1"),
        snapshot_with(1, version=2),
        snapshot_with(1, key="l"),
        Snapshot("n", "a", 1, {}),
    ],
)
def test_any_other_state_has_another_hash(other):
    assert state_hash(other) != state_hash(snapshot_with(1))


def test_state_hash_separates_keys_from_values():
    two_keys = Snapshot("n", "a", 1, {key: StateResult("", 1, 1, True, key) for key in ("a", "b")})
    assert state_hash(two_keys) != state_hash(snapshot_with("", key="ab"))


def test_state_hash_accepts_unpaired_surrogates():
    assert state_hash(snapshot_with("\ud800"))


def test_an_expired_lease_differs_from_a_released_one():
    released = Operation("", None, 2, system_change=LeaseChange("map", "", 0))
    lines = pretty(released, replace(released, action="expire"))
    assert [line.split("  ")[-1] for line in lines] == ["lease map ended", "lease map expired"]
