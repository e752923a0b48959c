"""Requests are validated before they are sent, with errors that say what is allowed."""

import inspect
from datetime import datetime

import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse._client.wire import requests
from statehouse.errors import InvalidRequestError, TooLargeError
from statehouse.models.events import MetadataFields, TransactionFields
from statehouse.models.history import Head
from statehouse_proto.v2 import state_pb2

NAIVE_DATETIME = datetime(2024, 1, 1)
BAD_POINTS = [NAIVE_DATETIME, -1, 1.5, True, b"label", "", "42", "2024-01-01T00:00:00Z", [1]]

CLIENT = Statehouse("127.0.0.1:1", "n", timeout=0.1)
"""No server listens here, so a request that passes validation raises a connection error."""


@pytest.mark.parametrize("at", BAD_POINTS, ids=repr)
def test_invalid_point_is_rejected(at):
    for call in (
        lambda: CLIENT.as_of(at, "a"),
        lambda: CLIENT.history("a", "k", end_ts=at),
        lambda: CLIENT.blame("a", at),
        lambda: CLIENT.explain("a", "k", at),
        lambda: CLIENT.diff("a", at),
        lambda: CLIENT.diff("a", None, at),
        lambda: CLIENT.get_state("a", "k", at=at),
    ):
        with pytest.raises(InvalidRequestError):
            call()


def test_naive_datetime_error_gives_advice():
    with pytest.raises(InvalidRequestError, match=r"datetime.now\(timezone.utc\)"):
        CLIENT.as_of(NAIVE_DATETIME)


def test_label_is_sent_as_a_label():
    assert requests.resolve("n", "a", "then").at.label == "then"
    assert requests.build(state_pb2.GetRequest, at="then").at.label == "then"


def test_a_label_needs_its_agent():
    with pytest.raises(InvalidRequestError, match="agent_id="):
        CLIENT.as_of("then")


@pytest.mark.parametrize(
    "call",
    [
        lambda: CLIENT.labels.list(""),
        lambda: CLIENT.lineage(5),
        lambda: CLIENT.cursors.delete(""),
        lambda: CLIENT.blame("a", prefix=5),
        lambda: CLIENT.diff("a", other=""),
        lambda: CLIENT.get_state("a", "k", at=3, version=2),
        lambda: CLIENT.explain("a", "k", 3, version=2),
        lambda: CLIENT.explain("a", "k", version=0),
        lambda: CLIENT.explain("a", "k", limit=0),
        lambda: CLIENT.history("a", "k", limit=-1),
        lambda: CLIENT.integrity.verify("a", after=4),
        lambda: CLIENT.integrity.verify(after=-1),
        lambda: CLIENT.integrity.verify_consistency("abc"),
        lambda: CLIENT.integrity.verify_consistency(Head(3, b"short")),
        lambda: requests.watch("n", "a", "", "then", stale=False),
        lambda: requests.watch("n", "a", "", -1, stale=False),
        lambda: requests.watch("n", "a", "", True, stale=False),
        lambda: CLIENT.replay("a", run_id="r", caused_by=4),
        lambda: CLIENT.replay("a", run_id="r", follow=True),
        lambda: CLIENT.replay("a", caused_by=4, follow=True),
        lambda: CLIENT.replay("a", caused_by="4"),
        lambda: CLIENT.replay("a", run_id=5),
    ],
)
def test_invalid_requests_are_rejected(call):
    with pytest.raises(InvalidRequestError):
        call()


@pytest.mark.parametrize("timeout", [float("nan"), -1, True, "1"])
def test_invalid_timeout_is_rejected_before_any_request(timeout):
    for call in (
        lambda: CLIENT.erase("a", everything=True, timeout=timeout),
        lambda: CLIENT.lease("a", "l", timeout=timeout),
        lambda: CLIENT.claim("a", timeout=timeout),
        lambda: CLIENT.transact(print, timeout=timeout),
    ):
        with pytest.raises(InvalidRequestError, match="pass seconds or a timedelta, 0 or more"):
            call()


def test_infinite_timeout_is_capped():
    assert requests.checked_wait_s(float("inf")) == requests.checked_wait_s(10**400) == 1e9
    assert requests.checked_wait_s(0.5) == 0.5


def test_limit_none_is_unbounded_and_zero_is_empty():
    assert not requests.replay("n", "a").HasField("end")
    assert requests.replay("n", "a", limit=0).end.WhichOneof("point") == "commit_ts"
    assert requests.replay("n", "a", limit=0).end.commit_ts == 0


def test_all_names_share_the_same_limits():
    with pytest.raises(TooLargeError):
        CLIENT.diff("a", other="x" * 1025)


def test_metadata_typed_dict_matches_the_accepted_fields():
    accepted = list(inspect.signature(requests.metadata).parameters)
    assert [*MetadataFields.__annotations__, "unknown"] == accepted  # `**unknown` is rejected.
    parameters = inspect.signature(CLIENT.begin_transaction).parameters
    assert set(TransactionFields.__annotations__) == parameters.keys() - {"namespace", "timeout"}
    assert "WriteFields" in inspect.signature(CLIENT.put).parameters["metadata"].annotation


def test_unknown_metadata_is_a_programming_error():
    with pytest.raises(TypeError):
        requests.metadata(who="x")
    assert requests.metadata() is None
    message = requests.metadata(caused_by=4)
    assert state_pb2.Metadata.FromString(message).caused_by == [4]


def test_full_verification_ignores_the_namespace():
    request = requests.verify("n", "", 7)
    assert (request.namespace, request.agent_id, request.after) == ("", "", 7)
    request = requests.verify("n", "a", 0)
    assert (request.namespace, request.agent_id) == ("n", "a")


def test_watch_starts_after_a_commit_ts():
    assert requests.watch("n", "a", "", 0, stale=False).start.commit_ts == 1
    assert requests.watch("n", "a", "p/", 7, stale=True).start.commit_ts == 8
    assert not requests.watch("n", "", "", None, stale=False).HasField("start")


@pytest.mark.parametrize("max_age", [1e-9, 30, 365.0, 86_399])
@pytest.mark.parametrize("method", ["set", "preview"])
def test_a_max_age_that_was_probably_meant_as_days_is_refused(method, max_age):
    with pytest.raises(InvalidRequestError, match="no rule was set; pass a timedelta"):
        getattr(CLIENT.retention, method)(max_age=max_age)


def test_excessive_max_age_error_states_the_maximum():
    with pytest.raises(InvalidRequestError, match=r"between 0 and .* \(11,574,074 d\)"):
        CLIENT.retention.set(max_age=1e13)
    for invalid in (-1, float("nan"), 10**400, "30d", True):
        with pytest.raises(InvalidRequestError, match="max_age is "):
            CLIENT.retention.set(max_age=invalid)
