"""The file format of `dump --history`, and `verify --file`."""

import io
import json
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from statehouse.cli.common import history_file
from statehouse.models.events import (
    ForkChange,
    LabelChange,
    Metadata,
    Operation,
    Proof,
    ReplayEvent,
)
from statehouse.models.history import Head

COMMITTED_AT = datetime(2031, 5, 1, 12, tzinfo=UTC)


def _event(commit_ts, *operations, stored):
    fields = (f"t{commit_ts}", commit_ts, list(operations), "default", "a", COMMITTED_AT)
    metadata = Metadata("me", "why", "run", "call", (1, 2), {"x": "y"})
    salts = tuple(b"" if value is None else b"salt" for value in stored)
    proof = Proof(bytes(32), b"\x02body", stored, salts)
    return ReplayEvent(*fields, metadata, b"\x02" * 32, proof)


EVENTS = [
    _event(
        3,
        Operation("k", {"n": [1, 2.5, None, "ü\ud800"]}, 1, agent_id="a"),
        Operation("raw", b"\x00\xff", 1, agent_id="a"),
        Operation("gone", None, 2, True, agent_id="parent"),
        # This client would encode it differently, so the file includes the stored bytes.
        Operation("spaced", [1, 2], 1, agent_id="a"),
        stored=(b'{"n":[1,2.5,null,"\xc3\xbc\xed\xa0\x80"]}', b"\x00\xff", None, b"[1, 2]"),
    ),
    _event(
        5,
        Operation("", None, 1, agent_id="a", system_change=LabelChange("here", 3)),
        Operation("", None, 1, agent_id="a", system_change=ForkChange("parent", 2)),
        stored=(None, None),
    ),
]


def _encode(events):
    file = io.StringIO()
    history_file.write(file, "default", "a", Head(6, b"\x03" * 32), events)
    return file.getvalue()


def test_round_trip():
    header, events = history_file.read(io.StringIO(_encode(EVENTS)))
    assert header == ("default", "a", 6, "03" * 32)
    assert list(events) == EVENTS


@pytest.mark.parametrize(
    ("corrupt", "message"),
    [
        (lambda lines: [], "is not JSON"),
        (lambda lines: ["\0" * 100_000], "line 1 is longer than 65,536 characters"),
        (lambda lines: ["[1]"], "line 1 is not a JSON object"),
        (lambda lines: ['{"a": {"value": 1}}'], "not a history file"),
        (lambda lines: [lines[0].replace('"format":4', '"format":5')], "unsupported format 5"),
        (lambda lines: [lines[0].replace('"head"', '"tail"')], "line 1 is not a valid header"),
        (lambda lines: lines[:1], "truncated after 0 events"),
        (lambda lines: [lines[0], lines[-1]], "expected 2 events, found 0"),
        (
            lambda lines: [lines[0], '{"end":0}', lines[1]],
            "unexpected data after the end marker on line 2",
        ),
        (lambda lines: [lines[0], "{}", lines[-1]], "line 2 is not a valid event"),
        (lambda lines: [lines[0], lines[1][:40]], "line 2 is not JSON"),
        (lambda lines: [lines[0], "[" * 100_000], "line 2 is not JSON"),
        (
            lambda lines: [lines[0], lines[1].replace('"value":[1,2]', '"value":[1,3]')],
            "the value of 'spaced' does not match its stored bytes",
        ),
        (
            lambda lines: [lines[0], lines[1].replace('"value":null', '"value":1')],
            "line 2 is not a valid event",
        ),
        (
            lambda lines: [lines[0], lines[1].replace('"version":1', '"version":[]')],
            "invalid version: []",
        ),
        (
            lambda lines: [lines[0], lines[1].replace('"value":[1,2]', '"value":1,"erased":true')],
            "'spaced' has a value but is also binary, deleted or erased",
        ),
        (
            lambda lines: [lines[0], lines[1].replace('"body":"', '"body":"*')],
            "is not base64",
        ),
    ],
)
def test_invalid_file_is_rejected(ctl, tmp_path, corrupt, message):
    lines = corrupt(_encode(EVENTS).splitlines())
    (tmp_path / "file").write_text("\n".join(lines) + "\n")
    result = ctl("verify", "--file", str(tmp_path / "file"))
    assert (result.code, result.out) == (1, "")
    assert result.err.startswith(f"Error: {tmp_path / 'file'}: ")
    assert message in result.err


def test_backup_file_gets_a_hint(ctl, tmp_path):
    (tmp_path / "backup").write_bytes(bytes(range(256)))
    assert (
        "To check a backup, use `backup verify`"
        in ctl("verify", "--file", str(tmp_path / "backup")).err
    )


def test_events_of_another_agent_are_rejected():
    text = _encode(EVENTS).replace('"agent_id":"a","head"', '"agent_id":"b","head"')
    _, events = history_file.read(io.StringIO(text))
    with pytest.raises(history_file.HistoryFileError, match="agent 'b' has events of 'a'"):
        list(events)


def test_hash_mismatch_names_the_commit(ctl, tmp_path):
    (tmp_path / "file").write_text(_encode(EVENTS))
    result = ctl("verify", "--file", str(tmp_path / "file"))
    assert (result.code, result.out) == (1, "")
    assert "commit 3: its hash" in result.err
    document = json.loads(ctl("verify", "--file", str(tmp_path / "file"), "-o", "json").out)
    assert (document["ok"], document["bad_commit_ts"]) == (False, 3)


def test_events_without_proofs_are_not_written():
    with pytest.raises(ValueError, match="without its proof"):
        _encode([replace(EVENTS[0], proof=None)])


@pytest.mark.parametrize("use", ["put", "get", "list_keys"])
def test_dump_warns_if_its_proofs_name_other_agents(ctl, client, use):
    arguments = {"put": ["bob", True], "get": ["bob"], "list_keys": []}[use]
    with client.begin_transaction() as tx:
        getattr(tx, use)("arrears", *arguments)
        tx.put("loan", "status", "booked")
    warning = f"the proofs name 1 other agent, such as {client.namespace}/arrears"
    assert warning in ctl("dump", "loan", "--history").err
