"""A saved head vouches only for data that no trimmed range separates from it."""

import io
from contextlib import closing

import pytest
from statehouse._client.wire.decode import event_of
from statehouse.cli.common import history_file
from statehouse.models import Head
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import codec
from statehouse_server.core.apply.retention.watermarks import EVERYTHING
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.keys import Table, latest_key, record_key
from statehouse_server.core.system_records import Rule
from statehouse_server.rpc.wire.state import fill_event
from statehouse_server.storage.integrity import head_links

from statehouse import check_events
from tests.oracle.stores import OnRocksDB
from tests.oracle.writing import add, system_operation, write
from tests.unit.storage.timed_history import History


@pytest.fixture
def history(tmp_path):
    """Commits 4 and 5 are trimmed. Commit 8 has lost only a value."""
    with closing(OnRocksDB(tmp_path)) as store:
        history = History(store)
        history.commit(system_operation(Rule("", "", versions=1)))
        for keys in ("old", "x", "beat", "beat", "beat", "new", "y z", "z"):
            history.commit(*map(write, keys.split()))
        with history.view() as view:
            history.hashes = [view.chain_hash_at(commit_ts) for commit_ts in range(10)]
        history.trim()
        yield history


def refusal(history, keys, head_ts, *, require_link=True):
    with history.view() as view:
        known = head_ts, history.hashes[head_ts], require_link
        try:
            list(view.verify_agent("default", "a", keys, *known))
        except RequestError as error:
            return error.reason
    return None


@pytest.mark.parametrize(("key", "head_ts"), [("old", 3), ("new", 9), ("new", 5), ("z", 6)])
def test_a_linked_head_is_accepted(history, key, head_ts):
    assert refusal(history, [key], head_ts) is None


@pytest.mark.parametrize(
    ("keys", "head_ts"),
    [(["old"], 9), (["old"], 5), (["new"], 4), (["new"], 3), (["absent"], 9), ([], 9)],
)
def test_an_unlinked_head_only_rules_out_a_rollback(history, keys, head_ts):
    assert refusal(history, keys, head_ts) is Reason.UNVERIFIABLE
    assert refusal(history, keys, head_ts, require_link=False) is None


def test_a_made_up_hash_for_the_end_of_a_range_is_rejected(history):
    history.hashes[5] = bytes(32)
    assert refusal(history, ["new"], 5) is Reason.REWRITTEN


def test_verify_finds_a_range_that_the_watermark_hides(history):
    history.store.rows.write([], [(Table.TRIMMED, EVERYTHING)])
    with history.view() as view:
        assert "retention has not trimmed" in list(view.verify())[-1].fault


def plant_in_trimmed_commit(history):
    """Gives the key `old` a new current value, which commit 4 is said to have written."""
    rows, key = history.store.rows, latest_key("default", "a", "old")
    genuine = rows.get(Table.RECORDS, record_key(key, 2, 1))
    latest = codec.encode_latest(2, 4, *codec.decode_record_header(genuine))
    forged = (Table.RECORDS, record_key(key, 4, 2), genuine + b"000")
    rows.write([forged, (Table.LATEST, key, latest)], [])


@pytest.mark.parametrize("scope", [(), (0, "default", "a")])
def test_verify_finds_a_value_planted_in_a_trimmed_commit(history, scope):
    """No hash changes, so a witness relies on the nodes to find this."""
    plant_in_trimmed_commit(history)
    with history.view() as view:
        assert list(view.verify(*scope))[-1].bad_commit_ts == 4


def test_a_verified_read_refuses_a_value_planted_in_a_trimmed_commit(history):
    with history.view() as view:
        list(view.verify_agent("default", "a"))
        plant_in_trimmed_commit(history)
        with pytest.raises(RequestError, match="not what was committed"):
            view.get("default", "a", "old")


def test_a_range_that_is_only_assumed_is_not_stated_as_fact(history, monkeypatch):
    monkeypatch.setattr(head_links, "_SEARCHED_BYTES_MAX", 0)
    with pytest.raises(RequestError, match="may have trimmed"):
        head_links.require_link(history.store.rows, 9, [6])


def test_a_dump_with_trimmed_values_verifies(history):
    for name in ("first", "second"):
        history.commit(write(name), add("sum", 1))
    history.trim()
    events, file = [], io.StringIO()
    with history.view() as view:
        for event in filter(None, view.events("default", "a", with_proof=True)):
            fill_event(message := state_pb2.Event(), event)
            events.append(event_of(message, "default", "a", with_proof=True))
        history_file.write(file, "default", "a", Head(view.commit_ts, view.chain_head), events)
    trimmed = [row.key for event in events for row in event.operations if row.trimmed]
    assert trimmed == ["z", "sum"]
    file.seek(0)
    assert check_events(history_file.read(file)[1]).fault == ""
