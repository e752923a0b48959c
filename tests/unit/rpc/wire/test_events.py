"""Directly encoded events equal those encoded through message objects."""

from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import notes, system_records
from statehouse_server.core.model import Event, EventBody, EventOperationRow, Kind, Metadata
from statehouse_server.rpc.wire import state
from statehouse_server.rpc.wire.events import event_field, replay_response

names = st.text(st.characters(exclude_categories=["Cc", "Cs"]), min_size=1, max_size=300)
texts = st.text(max_size=20)
numbers = st.integers(0, 2**63 - 1)


def operations(kinds, values):
    row = st.builds(
        EventOperationRow,
        namespace=names,
        agent_id=names,
        key=names,
        version=st.integers(1, 2**40),
        kind=kinds,
        digest=st.just(b""),
    )
    return st.tuples(row, values)


writes = operations(st.sampled_from([Kind.JSON.value, Kind.BYTES.value]), st.binary(max_size=5000))
deletes = operations(st.just(Kind.TOMBSTONE.value), st.just(b""))
system_operations = st.sampled_from(
    [
        (
            EventOperationRow("ns", "a", system_records.LABEL + "here", 1, Kind.JSON.value, b""),
            b"7",
        ),
        (
            EventOperationRow(
                "ns", "a", system_records.LABEL + "here", 2, Kind.TOMBSTONE.value, b""
            ),
            b"",
        ),
        (EventOperationRow("ns", "b", system_records.FORK, 1, Kind.JSON.value, b""), b'["a",7]'),
        (
            EventOperationRow("ns", system_records.CURSORS, "c", 1, Kind.JSON.value, b""),
            b'[7,"a",""]',
        ),
    ]
)
bodies = st.builds(
    EventBody,
    commit_ts=st.integers(1, 2**63 - 1),
    committed_at_us=numbers,
    txn_id=texts,
    client_id=st.just(b""),
    sequence=st.just(1),
    metadata=st.builds(
        Metadata,
        actor=texts,
        reason=texts,
        run_id=texts,
        tool_call_id=texts,
        caused_by=st.lists(numbers, max_size=3).map(tuple),
        extra=st.dictionaries(texts, texts, max_size=1).map(lambda extra: tuple(extra.items())),
    ),
    preconditions=st.just(()),
    operations=st.just(()),
)
hashes = st.binary(min_size=32, max_size=32)
events = st.builds(
    lambda body, pairs, event_hash, is_erased: Event(
        body,
        tuple(row for row, _ in pairs),
        tuple(value for _, value in pairs),
        event_hash,
        notes.without_note(body.metadata) if is_erased else body.metadata,
    ),
    bodies,
    st.lists(writes | deletes | system_operations, max_size=4),
    hashes,
    st.booleans(),
)
events_with_proofs = st.builds(
    lambda event, previous, canonical: structs.replace(
        event, previous_hash=previous, canonical=canonical
    ),
    events,
    hashes,
    st.binary(min_size=1, max_size=500),
)


@given(st.lists(events | events_with_proofs, max_size=3), numbers)
def test_direct_encoding_equals_message_encoding(replayed, served_at):
    message = state_pb2.ReplayResponse(served_at=served_at)
    for event in replayed:
        state.fill_event(message.events.add(), event)
    encoded = replay_response([event_field(event) for event in replayed], served_at)
    assert state_pb2.ReplayResponse.FromString(encoded) == message
