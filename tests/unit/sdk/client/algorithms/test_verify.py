"""The client decodes the server's proofs exactly, and detects every modification."""

from dataclasses import replace
from datetime import UTC, datetime
from itertools import repeat

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import astuple
from statehouse._client.algorithms.verify import (
    GENESIS,
    BodyError,
    Chain,
    body_of,
    check_event,
    check_events,
    has_commit_ts,
    omits_operations,
)
from statehouse.models import Grant, Quota
from statehouse.models.events import (
    CursorChange,
    ForkChange,
    LabelChange,
    Metadata,
    Operation,
    Proof,
    ReplayEvent,
)
from statehouse.models.state import datetime_of_us
from statehouse.testing import Server
from statehouse_server.core import codec, model, system_records

names = st.text(max_size=40)
numbers = st.integers(0, 2**64 - 1)
operations = st.lists(
    st.builds(
        model.EventOperationRow,
        names,
        names,
        names | st.just("k" * 70_000),
        numbers,
        st.integers(0, 2),
        st.binary(min_size=32, max_size=32),
    ),
    max_size=20,
)
bodies = st.builds(
    model.EventBody,
    numbers,
    st.integers(0, 2**62),
    names,
    st.binary(min_size=16, max_size=16),
    numbers,
    st.builds(
        model.Metadata,
        names,
        names,
        names,
        names,
        st.lists(numbers, max_size=40).map(tuple),
        st.lists(st.tuples(names, names), max_size=4).map(tuple),
    ),
    st.lists(
        st.builds(model.Precondition, names, names, names, st.integers(0, 2), numbers),
        max_size=3,
    ).map(tuple),
    operations.map(tuple),
)


def encoded(body):
    return codec.encode_event_fields(astuple(body))


@given(bodies)
def test_body_decodes_as_the_server_encoded_it(body):
    data = encoded(body)
    decoded = body_of(data)
    assert (decoded.commit_ts, decoded.committed_at_us, decoded.txn_id) == (
        body.commit_ts,
        body.committed_at_us,
        body.txn_id,
    )
    assert decoded.metadata[:4] == (
        body.metadata.actor,
        body.metadata.reason,
        body.metadata.run_id,
        body.metadata.tool_call_id,
    )
    assert tuple(decoded.metadata[4]) == body.metadata.caused_by
    assert [tuple(pair) for pair in decoded.metadata[5]] == list(body.metadata.extra)
    assert [tuple(operation) for operation in decoded.operations] == [
        (row.namespace, row.agent_id, row.key, row.version, row.kind, row.digest)
        for row in body.operations
    ]
    assert has_commit_ts(data, body.commit_ts)
    assert not has_commit_ts(data, (body.commit_ts + 1) % 2**64)


@given(st.binary(max_size=80))
def test_invalid_body_is_rejected_with_a_clear_error(data):
    for invalid_body in (data, b"\x01" + data, b"\x02\x98" + data):
        with pytest.raises(BodyError):
            body_of(invalid_body)


@given(bodies, st.data())
def test_truncated_body_is_rejected(body, data):
    body_bytes = encoded(body)
    with pytest.raises(BodyError):
        body_of(body_bytes[: data.draw(st.integers(0, len(body_bytes) - 1))])
    with pytest.raises(BodyError):
        body_of(body_bytes + b"\x00")


def test_bogus_length_allocates_nothing():
    with pytest.raises(BodyError):
        body_of(b"\x01\xdd\xff\xff\xff\xff")
    with pytest.raises(BodyError):
        body_of(b"\x01\x98\xdb\xff\xff\xff\xff")
    with pytest.raises(BodyError):
        body_of(b"\x01" + b"\x91" * 100_000)


# -- A short history, as the server writes it

OPERATIONS_BY_COMMIT = [
    [
        Operation("goal", {"find": "water"}, 1, agent_id="a"),
        Operation("b", b"\x00", 1, agent_id="a"),
    ],
    [Operation("goal", None, 2, deleted=True, agent_id="a")],
    [Operation("", None, 1, agent_id="a", system_change=LabelChange("före", 2))],
    [Operation("", None, 1, agent_id="f", system_change=ForkChange('pa"rent', 2))],
    [Operation("", None, 1, system_change=CursorChange("c", 3, "a", "p/"))],
    [Operation("", None, 2, system_change=CursorChange("c", 0, deleted=True))],
    [Operation("", None, 2, agent_id="a", system_change=LabelChange("före", 0))],
    [],
]
ENCODED_VALUES = {0: (b'{"find":"water"}', b"\x00")}


def operation_row(operation, stored, salt):
    """Return the operation as it appears in the server's log."""
    change = operation.system_change
    if isinstance(change, LabelChange):
        change = system_records.Label(change.name, change.commit_ts)
    elif isinstance(change, ForkChange):
        change = system_records.Fork(change.parent_id, change.commit_ts)
    elif isinstance(change, CursorChange):
        change = system_records.Cursor(
            change.name, change.position, change.agent_id, change.prefix, change.deleted
        )
    if change is not None:
        request = system_records.operation_of("default", operation.agent_id, change)
    else:
        kind = 0 if operation.deleted else 2 if isinstance(operation.value, bytes) else 1
        request = model.Operation("default", operation.agent_id, operation.key, kind, stored or b"")
    return model.EventOperationRow(
        request.namespace,
        request.agent_id,
        request.key,
        operation.version,
        request.kind,
        codec.value_digest(salt + request.value if request.kind else b""),
    )


def make_history():
    """All events with their proofs, in order."""
    salt = b"s" * 16
    events, previous = [], codec.GENESIS
    for number, operations in enumerate(OPERATIONS_BY_COMMIT):
        stored = ENCODED_VALUES.get(number, (None,) * len(operations))
        metadata = Metadata(
            actor="x", caused_by=tuple(range(1, number)), extra={"b": "1", "a": "2"}
        )
        rows = tuple(map(operation_row, operations, stored, repeat(salt)))
        salts = tuple(salt if row.kind else b"" for row in rows)
        body = encoded(
            model.EventBody(
                number + 1,
                1_700_000_000_000_000 + number,
                f"txn-{number}",
                b"c" * 16,
                number + 1,
                model.Metadata(
                    actor="x", caused_by=metadata.caused_by, extra=(("a", "2"), ("b", "1"))
                ),
                (),
                rows,
            )
        )
        event_hash = codec.event_hash(previous, body)
        events.append(
            ReplayEvent(
                f"txn-{number}",
                number + 1,
                operations,
                agent_id="",
                committed_at=datetime_of_us(1_700_000_000_000_000 + number),
                metadata=metadata,
                hash=event_hash,
                proof=Proof(previous, body, stored, salts),
            )
        )
        previous = event_hash
    return events


def test_intact_history_verifies():
    events = make_history()
    result = check_events(events, complete=True)
    assert result.ok, result
    assert (result.events, result.through, result.chain_hash) == (8, 8, events[-1].hash)


def test_events_of_one_agent_need_not_be_consecutive():
    assert check_events(make_history()[::2]).ok
    assert check_events(make_history()[::2], complete=True).bad_commit_ts == 3
    assert check_events(make_history()[2:], complete=True).ok


def test_omitted_operation_is_detected():
    events = make_history()
    assert not any(map(omits_operations, events))
    (first, *_), proof = events[0].operations, events[0].proof
    proof = replace(proof, stored=proof.stored[:1], salts=proof.salts[:1])
    events[0] = replace(events[0], operations=[first], proof=proof)
    assert check_event(events[0]) is None, "a replay with a prefix may omit operations"
    assert omits_operations(events[0])
    assert omits_operations(replace(events[0], operations=[]))
    assert check_events(events, complete=True).bad_commit_ts == 1


def replace_first_operation(event, **changes):
    first, *others = event.operations
    return replace(event, operations=[replace(first, **changes), *others])


FORGERIES = {
    "a value": lambda event: replace(
        event, proof=replace(event.proof, stored=(b'{"find":"gold"}', b"\x00"))
    ),
    "a kind": lambda event: replace_first_operation(event, value=b'{"find":"water"}'),
    "a version": lambda event: replace_first_operation(event, version=7),
    "a key": lambda event: replace_first_operation(event, key="other"),
    "an agent": lambda event: replace_first_operation(event, agent_id="b"),
    "a namespace": lambda event: replace_first_operation(event, namespace="elsewhere"),
    "a delete": lambda event: replace_first_operation(event, deleted=True, value=None),
    "a system record": lambda event: replace_first_operation(
        event, system_change=LabelChange("x", 1)
    ),
    "an actor": lambda event: replace(event, metadata=replace(event.metadata, actor="y")),
    "extra metadata": lambda event: replace(event, metadata=replace(event.metadata, extra={})),
    "a cause": lambda event: replace(event, metadata=replace(event.metadata, caused_by=(9,))),
    "a time": lambda event: replace(event, committed_at=datetime_of_us(5)),
    "no time": lambda event: replace(event, committed_at=None),
    "a transaction id": lambda event: replace(event, txn_id="other"),
    "a hash": lambda event: replace(event, hash=bytes(32)),
    "the previous hash": lambda event: replace(
        event, proof=replace(event.proof, previous_hash=b"\x01" * 32)
    ),
    "the body": lambda event: replace(event, proof=replace(event.proof, body=b"\x02\x98")),
    "no proof": lambda event: replace(event, proof=None),
    "missing stored values": lambda event: replace(event, proof=replace(event.proof, stored=())),
}


@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_event_is_the_first_bad_one(forgery):
    events = make_history()
    events[0] = FORGERIES[forgery](events[0])
    assert check_event(events[0])
    result = check_events(events)
    assert (result.ok, result.bad_commit_ts, result.events) == (False, 1, 0)


@pytest.mark.parametrize("number", range(2, 7))
def test_forged_system_record_is_detected(number):
    events = make_history()
    changes = {"version": 9} if number == 5 else {}
    change = events[number].operations[0].system_change
    field = "parent_id" if isinstance(change, ForkChange) else "name"
    forged = replace(change, **{field: "other"})
    events[number] = replace_first_operation(events[number], system_change=forged, **changes)
    assert check_events(events).bad_commit_ts == number + 1


def test_body_of_another_event_is_detected():
    events = make_history()
    mismatched_event = replace(events[1], proof=events[2].proof, hash=events[2].hash)
    assert "commit 3" in check_event(mismatched_event)


def test_malformed_body_with_a_valid_hash_is_detected():
    body = b"\x02\x98"
    event = replace(
        make_history()[0], proof=Proof(GENESIS, body), hash=codec.event_hash(GENESIS, body)
    )
    assert "malformed" in check_event(event)


def test_reordered_or_repeated_events_are_detected():
    events = make_history()
    assert check_events([events[1], events[0]]).bad_commit_ts == 1
    assert check_events([events[0], events[0]]).bad_commit_ts == 1


def test_spliced_history_is_detected():
    events = make_history()
    assert check_events([events[0], *events[2:]], complete=True).bad_commit_ts == 3
    body = events[1].proof.body
    spliced_event = replace(
        events[1],
        proof=replace(events[1].proof, previous_hash=GENESIS),
        hash=codec.event_hash(GENESIS, body),
    )
    assert check_events([events[0], spliced_event]).bad_commit_ts == 2


class TestChain:
    def links(self):
        return [
            (event.proof.previous_hash, event.proof.body, event.hash) for event in make_history()
        ]

    def test_advances_event_by_event(self):
        chain = Chain()
        assert [chain.advance(*link) for link in self.links()] == [None] * 8
        assert (chain.commit_ts, chain.chain_hash) == (8, make_history()[-1].hash)

    def test_starts_from_any_head(self):
        links = self.links()
        chain = Chain(3, links[2][2])
        assert [chain.advance(*link) for link in links[3:]] == [None] * 5

    def test_different_history_is_detected_at_the_first_event(self):
        chain = Chain(3, b"\x07" * 32)
        assert "previous hash" in chain.advance(*self.links()[3])
        assert chain.commit_ts == 3

    def test_missing_event_is_detected(self):
        chain = Chain()
        chain.advance(*self.links()[0])
        assert chain.advance(*self.links()[2])

    def test_wrong_hash_is_detected(self):
        previous, body, _ = self.links()[0]
        assert "does not match its body" in Chain().advance(previous, body, bytes(32))

    def test_wrong_commit_ts_is_detected(self):
        _, body, _ = self.links()[1]
        event_hash = codec.event_hash(GENESIS, body)
        assert "commit 1" in Chain().advance(GENESIS, body, event_hash)


def test_every_system_record_type_verifies_in_a_full_replay():
    with Server() as server, server.client() as client:
        client.put("a", "k", 1)
        client.auth.set_user("root", ["admin"])
        client.auth.set_role("scout", [Grant.on("default/a*", "read", "write")])
        client.auth.set_role("slow", [Grant.on("*", "read")], Quota(reads_per_s=5, watchers=1))
        client.auth.set_user("ada", ["scout"])
        client.auth.remove_user("ada")
        client.auth.revoke_certificate("ab12")
        client.auth.revoke_certificates_before("user/eve", datetime(2024, 1, 1, tzinfo=UTC))
        client.auth.unrevoke_certificates_before("user/eve")
        client.retention.set(versions=3)
        client.labels.set("a", "then")
        client.fork("a", "b")
        with client.subscribe("reader", "a", start=0) as subscription:
            subscription.ack(next(iter(subscription)))
        with client.claim("a"):
            client.erase("a", key="k", reason="she asked for it")
        client.remove_agent("b")
        result = check_events(client.replay(everything=True, with_proof=True), complete=True)
        assert result.ok, result
        assert result.through == client.head().commit_ts > 10
