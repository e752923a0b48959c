import grpc
import pytest
from statehouse_proto.v2 import common_pb2
from statehouse_server.core.errors import LeaderHint, LimitExceeded, Reason, RequestError
from statehouse_server.core.model import Conflict, Expectation, Precondition
from statehouse_server.rpc.wire import status_codes


def conflict(expectation, number, key="k"):
    return Conflict(Precondition("ns", "a", key, expectation.value, number), 3, 9, True)


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_has_a_specific_code(reason):
    assert status_codes.CODES[reason] not in (grpc.StatusCode.OK, grpc.StatusCode.UNKNOWN)


def test_core_reasons_match_the_protocol():
    wire = {
        value.name: value.number
        for value in common_pb2.DESCRIPTOR.enum_types_by_name["Reason"].values
    }
    assert wire.pop("REASON_UNSPECIFIED") == 0
    assert wire == {f"REASON_{reason.name}": reason.value for reason in Reason}


def test_error_details_round_trip():
    sent = RequestError(
        Reason.CONFLICT,
        "two keys changed",
        leader=LeaderHint("n2", "127.0.0.1:2", 7),
        limit=LimitExceeded("value_bytes_max", 10, 11),
        conflicts=(
            conflict(Expectation.VERSION, 2),
            conflict(Expectation.ABSENT, 0),
            conflict(Expectation.UNCHANGED_SINCE, 5),
        ),
    )
    actual = status_codes.failure_from_wire(
        grpc.StatusCode.ABORTED, "", status_codes.details_of(sent)
    )
    assert actual is not None
    assert (actual.reason, actual.message, actual.leader, actual.limit, actual.conflicts) == (
        sent.reason,
        sent.message,
        sent.leader,
        sent.limit,
        sent.conflicts,
    )


@pytest.mark.parametrize("details", [None, b"\xff\xff", b"", b"\x08\x63"])
def test_foreign_details_are_ignored(details):
    assert status_codes.failure_from_wire(grpc.StatusCode.UNAVAILABLE, "x", details) is None


def test_conflict_on_a_system_record_is_described():
    failure = RequestError(
        Reason.CONFLICT,
        "marks changed",
        conflicts=tuple(
            Conflict(Precondition("ns", agent_id, key, 0, 1), 3, 9, True)
            for agent_id, key in (("a", "\0label\0x"), ("\0cursors", "mine"), ("b", "\0fork"))
        ),
    )
    conflicts = status_codes.details_message(failure).conflicts
    assert [(conflict.agent_id, conflict.key) for conflict in conflicts] == [
        ("a", "label x"),
        ("", "cursor mine"),
        ("b", "fork"),
    ]


def test_conflicts_fit_into_headers_and_include_the_first():
    long_name = "ä" * 512
    conflicts = tuple(
        Conflict(Precondition(long_name, long_name, long_name, 0, 1), 3, 9, True)
        for _ in range(1000)
    )
    details = status_codes.details_of(
        RequestError(Reason.CONFLICT, "ü" * 5000, conflicts=conflicts)
    )
    assert len(details) < 5000
    assert len(common_pb2.ErrorDetails.FromString(details).conflicts) == 1


@pytest.mark.parametrize("message", ["é" * 5000, "\ud800", "x" * 513])
def test_any_text_can_be_sent(message):
    text = status_codes.text_of(RequestError(Reason.INTERNAL, message))
    assert len(text.encode("utf-8")) <= 512
