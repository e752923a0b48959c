"""Our own commit encoder produces the same messages as protobuf."""

from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from statehouse._client.calls.transactions import commit
from statehouse._client.transport.framing import encode
from statehouse._client.wire import commits
from statehouse._values import codec
from statehouse_proto.v2 import state_pb2 as state
from statehouse_proto.varints import varint

from statehouse import errors

names = st.text(st.characters(exclude_categories=["Cc", "Cs"]), min_size=1, max_size=200)
numbers = st.integers(0, 2**64 - 1)
stored = st.none() | st.text(max_size=300) | st.binary(max_size=30_000) | st.integers()
operations = st.tuples(names, names, names, st.just(None) | stored.map(codec.encode))
preconditions = st.tuples(
    names, names, names, st.sampled_from(["version", "absent", "unchanged_since"]), numbers
)
txn_ids = st.binary(min_size=16, max_size=16).map(bytes.hex)
op_ids = st.tuples(st.binary(min_size=16, max_size=16), numbers, numbers, numbers)


def fake_op_id(client_id, born_at, sequence):
    return SimpleNamespace(
        identity=SimpleNamespace(client_id=client_id, born_at=born_at), sequence=sequence
    )


def precondition_bytes(namespace, agent_id, key, kind, number):
    encoded_key = commits.key_address(namespace, agent_id, key)
    if kind == "absent":
        return commits.expects_absent(encoded_key)
    return getattr(commits, f"expects_{kind}")(encoded_key, number)


@given(
    st.lists(operations, max_size=4),
    st.lists(preconditions, max_size=4),
    op_ids,
    st.dictionaries(st.sampled_from(["actor", "reason", "run_id"]), names),
    txn_ids,
)
def test_encoded_commit_matches_the_protobuf_message(
    writes, preconditions, op_id, metadata_fields, txn_id
):
    client_id, born_at, sequence, acknowledged = op_id
    fields = [
        commits.operation(commits.key_address(namespace, agent_id, key), value)
        for namespace, agent_id, key, value in writes
    ]
    fields += [precondition_bytes(*precondition) for precondition in preconditions]
    fields.append(
        commits.field(commits.METADATA, state.Metadata(**metadata_fields).SerializeToString())
    )
    fields.append(commits.TXN_ID + txn_id.encode())
    encoded_request = commit.commit_request(
        fake_op_id(client_id, born_at, sequence), acknowledged, fields
    )

    expected = state.CommitRequest(txn_id=txn_id, metadata=metadata_fields)
    expected.op_id.client_id = client_id
    expected.op_id.born_at = born_at
    expected.op_id.sequence = sequence
    expected.op_id.acknowledged_through = acknowledged
    for namespace, agent_id, key, value in writes:
        operation = expected.operations.add(namespace=namespace, agent_id=agent_id, key=key)
        if value is not None:
            setattr(operation.value, "json" if value.is_json else "raw", value.data)
    for namespace, agent_id, key, kind, number in preconditions:
        condition = {kind: True if kind == "absent" else number}
        expected.preconditions.add(namespace=namespace, agent_id=agent_id, key=key, **condition)
    assert state.CommitRequest.FromString(encoded_request) == expected


@given(st.integers(1, 2**64 - 1), st.binary(max_size=3000))
def test_encoded_call_matches_the_protobuf_message(call_id, value):
    request = state.GetRequest(namespace="n", agent_id="a", key=value.hex())
    for kind, call in (("get", request), ("commit", state.CommitRequest(txn_id=value.hex()))):
        expected = state.ExchangeRequest(calls=[state.Call(id=call_id, **{kind: call})])
        assert encode(call_id, kind, call) == expected.SerializeToString()
        assert encode(call_id, kind, call.SerializeToString()) == expected.SerializeToString()
    get_many = state.GetManyRequest(keys=["x"])
    expected = state.ExchangeRequest(calls=[state.Call(id=call_id, get_many=get_many)])
    assert encode(call_id, "get_many", get_many) == expected.SerializeToString()


def test_varints_of_every_length():
    for number in [2**power + offset for power in range(64) for offset in (-1, 0, 1)]:
        message = state.ReplayResponse(served_at=number)
        assert message.SerializeToString() == (b"\x10" + varint(number) if number else b"")


@pytest.mark.parametrize("invalid_name", ["", 7, None, b"x", [], {}, "\ud800", "x" * 1025])
def test_names_are_validated_despite_caching(client, invalid_name):
    tx = client.begin_transaction()
    for agent_id, key in ((invalid_name, "k"), ("a", invalid_name)):
        with pytest.raises(errors.InvalidRequestError):
            tx.write(agent_id, key, 1)
        with pytest.raises(errors.InvalidRequestError):
            tx.delete(agent_id, key)
        with pytest.raises(errors.InvalidRequestError):
            tx.require(agent_id, key, absent=True)
        with pytest.raises(errors.InvalidRequestError):
            tx.get_state(agent_id, key)
    tx.write("a", "k", 1)
    assert tx.commit() == 1
