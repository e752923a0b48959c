"""What the commit of a checkpoint requires and writes. `plan` is pure, so no test has a node."""

import pytest
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from msgspec.structs import replace
from statehouse.integrations.langgraph._format.chunks import split
from statehouse.integrations.langgraph._format.layout import (
    DELETIONS,
    GraphKeys,
    Packed,
    Serialized,
)
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint
from statehouse.integrations.langgraph._saver.records import Codec
from statehouse.integrations.langgraph._saver.transcripts import Append
from statehouse.integrations.langgraph._saver.writing.base import Base, Guards, StoredValues
from statehouse.integrations.langgraph._saver.writing.current import Seeds
from statehouse.integrations.langgraph._saver.writing.draft import serialize
from statehouse.integrations.langgraph._saver.writing.plan import DELETES_MAX, Condition, plan

from statehouse import TooLargeError
from tests.frameworks.support.langgraph_support import SaltedCipher

GRAPH = GraphKeys("t", "")
CODEC = Codec(JsonPlusSerializer())
NEWEST = "langgraph/newest/"
A, B, C = (letter * 3000 for letter in "abc")
"""Long enough for each to stay a chunk of its own."""
DELTA = {"source": "loop", "counters_since_delta_snapshot": {"log": [1, 1]}}


class Row:
    """A key as a read has returned it."""

    def __init__(self, key, served_at):
        self.key, self.served_at = key, served_at


def chunk(index, channel="log"):
    return f"langgraph/channel//{channel}/{index:06}"


def record_key(number):
    return f"langgraph/checkpoint//{number}"


def draft_of(number, values, *, state=None, metadata=None, changed=None, codec=CODEC):
    """Return the child of checkpoint `number - 1`. By default, its step wrote all its values."""
    content = {"id": str(number), "channel_values": values, "channel_versions": {"log": "1"}}
    parent_id = str(number - 1) if number > 1 else None
    changed = values if changed is None else changed
    new = Checkpoint(content, metadata or {"source": "loop"}, parent_id, changed)
    return serialize(codec, new, values, state, {})


def cached(state, **options):
    layouts = {name: layout for name, (_, layout) in state.channels.items()}
    return Base(state, StoredValues(layouts, **options))


def state_after(*logs, codec=CODEC):
    """Return the state after a checkpoint for each list. The nth is version n, and commit 10n."""
    state = None
    for number, log in enumerate(logs, 1):
        base = cached(state) if state else Base()
        planned = plan(GRAPH, base, draft_of(number, {"log": log}, state=state, codec=codec))
        state = planned.next_state.committed(number, 10 * number, 0, "cluster")
    return state


def record_in(planned, number):
    return planned.writes[record_key(number)].decoded()


def test_a_first_checkpoint_writes_everything_and_requires_nothing():
    planned = plan(GRAPH, Base(), draft_of(1, {"log": [A]}))
    assert list(planned.writes) == [NEWEST, record_key(1), chunk(0)]
    assert planned.writes[NEWEST].decoded() == "1"
    assert (planned.conditions, planned.deletes, planned.parent_link) == ([], [], None)
    assert planned.declares_owner


def test_the_header_and_the_chunks_are_the_serialized_value():
    planned = plan(GRAPH, Base(), draft_of(1, {"log": [A, B]}))
    kind, header, _ = record_in(planned, 1)["values"]["log"]
    data = bytes.fromhex(header) + planned.writes[chunk(0)].data
    assert JsonPlusSerializer().loads_typed((kind, data)) == [A, B]


def test_a_step_writes_only_what_it_appends_and_requires_its_parent_to_be_the_latest():
    planned = plan(GRAPH, cached(state_after([A], [A, B])), draft_of(3, {"log": [A, B, C]}))
    assert list(planned.writes) == [NEWEST, record_key(3), chunk(2)]
    assert planned.conditions == [Condition(NEWEST, version=2, unchanged_since=20)]
    assert (planned.parent_link, planned.declares_owner) == (None, False)


def test_planning_changes_neither_the_base_nor_the_draft():
    base, draft = cached(state_after([A], [A, B])), draft_of(3, {"log": [C]})
    before = repr((base, draft))
    first, second = plan(GRAPH, base, draft), plan(GRAPH, base, draft)
    assert repr((base, draft)) == before
    assert replace(first, new_bytes=None) == replace(second, new_bytes=None)


def test_chunks_that_are_no_longer_used_leave_the_thread_and_the_cache():
    planned = plan(GRAPH, cached(state_after([A], [A, B])), draft_of(3, {"log": [A]}))
    assert planned.deletes == [chunk(1)]
    assert planned.next_state.committed(3, 30, 0, "cluster").rows.keys() == {
        record_key(3),
        chunk(0),
    }


def test_deletes_that_do_not_fit_are_left_to_the_next_checkpoint():
    leftovers = tuple(chunk(index, "old") for index in range(DELETES_MAX + 2))
    state = replace(state_after([A]), orphaned=leftovers)
    planned = plan(GRAPH, cached(state), draft_of(2, {"log": [A]}))
    assert (*planned.deletes, *planned.next_state.orphaned) == leftovers
    assert len(planned.deletes) == DELETES_MAX


def test_a_branch_requires_only_the_chunks_that_it_reuses():
    _, layout = state_after([A], [A, B]).channels["log"]
    stored = StoredValues({"log": layout}, [Row(chunk(0), 25), Row(chunk(1), 25)])
    planned = plan(GRAPH, Base(stored=stored), draft_of(2, {"log": [A, C]}))
    assert list(planned.writes) == [NEWEST, record_key(2), chunk(1)]
    assert planned.conditions == [Condition(chunk(0), unchanged_since=25)]
    assert (planned.deletes, planned.parent_link) == ([], record_key(1))


def test_a_value_that_was_only_loaded_is_stored_with_its_parents_bytes_unless_they_are_erased():
    original = Serialized(*JsonPlusSerializer().dumps_typed([A, "a field that loading drops"]))
    stored = StoredValues(originals={"log": original}, sources={"t": 25})
    planned = plan(GRAPH, Base(stored=stored), draft_of(2, {"log": [A]}, changed=()))
    assert original.data.endswith(planned.writes[chunk(0)].data)
    assert planned.not_erased == {"t": 25}


def test_an_encrypted_value_is_stored_again_only_if_it_was_written():
    codec = Codec(EncryptedSerializer(SaltedCipher()))
    state = state_after([A], codec=codec)
    unwritten = draft_of(2, {"log": [A]}, state=state, changed=(), codec=codec)
    written = draft_of(2, {"log": [A]}, state=state, codec=codec)
    assert unwritten.values == {}
    assert chunk(0) not in plan(GRAPH, cached(state, untouched={"log"}), unwritten).writes
    assert chunk(0) in plan(GRAPH, cached(state), written).writes


@pytest.mark.parametrize(
    ("metadata", "changed", "deletes"),
    [(DELTA, ["log"], []), (None, [], []), (None, ["log"], [chunk(0)])],
    ids=["a delta channel", "a channel that the graph lacks", "a channel that the step emptied"],
)
def test_the_last_value_stays_while_it_may_be_a_snapshot(metadata, changed, deletes):
    draft = draft_of(2, {}, metadata=metadata, changed=changed)
    assert plan(GRAPH, cached(state_after([A])), draft).deletes == deletes


def test_a_branch_stores_a_replaced_snapshot_again_unless_a_checkpoint_is_deleted_meanwhile():
    layout, parts = split(*JsonPlusSerializer().dumps_typed([A]), None)
    seeds = Seeds({"log": layout}, {"log"}, {chunk(0): parts[0]}, [Row(record_key(1), 26)])
    base = Base(seeds=seeds, guards=Guards(versions={record_key(2): 1}, ancestors_read_at=25))
    planned = plan(GRAPH, base, draft_of(3, {}, metadata=DELTA))
    assert planned.writes[chunk(0)].data == parts[0]
    assert record_in(planned, 3)["restored_seeds"] == ["log"]
    assert planned.conditions == [
        Condition(record_key(2), version=1),
        Condition(record_key(1), unchanged_since=26),
        Condition(DELETIONS, unchanged_since=25),
    ]


def transcript_append(data):
    key = GRAPH.transcript("said")
    return Append("said", key, 4, 25, {"fork": None, "last": 5}, Packed(f"{key}/5", {}, data))


def test_a_transcript_is_continued_only_at_the_end_that_was_read():
    append = transcript_append(b"entries")
    planned = plan(GRAPH, Base(appends=[append]), draft_of(2, {}))
    assert list(planned.writes)[2:] == [append.entries.key, append.key]
    assert planned.conditions == [Condition(append.key, version=4, unchanged_since=25)]


def test_a_value_that_cannot_fit_is_reported_with_its_channel():
    base = Base(appends=[transcript_append(bytes(65 * 2**20))])
    with pytest.raises(TooLargeError, match="The channel 'said' has 65"):
        plan(GRAPH, base, draft_of(2, {}))
