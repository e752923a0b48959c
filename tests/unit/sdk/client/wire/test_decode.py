"""Decoding responses into models."""

from datetime import UTC, datetime

from statehouse._client.wire import decode
from statehouse.models.auth import AccessToken, User
from statehouse.models.history import ForkPoint, Lineage
from statehouse_proto.v2 import access_pb2, cluster_pb2, common_pb2, history_pb2, state_pb2

MODULES = (access_pb2, cluster_pb2, common_pb2, history_pb2, state_pb2)


def test_every_nested_message_has_all_fields_of_its_model():
    for name, decoder in decode._MODELS.items():
        (message_class,) = {vars(module)[name] for module in MODULES if name in vars(module)}
        decoder(message_class())


def test_times_lists_and_nested_messages_are_decoded_by_name():
    token = state_pb2.AccessToken(token_id="t", digest="d")
    system_record = state_pb2.UserChange(name="ada", roles=["reader"], tokens=[token])
    message = access_pb2.AccessUser(
        user=system_record, version=2, commit_ts=9, committed_at_us=1_000_000
    )
    timestamp = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)
    ada = User("ada", ("reader",), (AccessToken("t", "d"),), 2, 9, timestamp)
    assert decode.from_wire(message) == ada
    assert decode.from_wire(access_pb2.AccessUser(user=system_record)).committed_at is None


def test_fields_missing_from_the_response_come_from_the_request():
    fork = history_pb2.ForkPoint(agent_id="b", parent_id="a", commit_ts=3, forked_at=4)
    response = history_pb2.LineageResponse(ancestry=[fork])
    model = decode.to_model(Lineage, response, history_pb2.LineageRequest(agent_id="b"))
    assert model == Lineage("b", (ForkPoint("b", "a", 3, 4),), ())
