"""Every reason and gRPC code maps to one error class, and no gRPC exception escapes."""

import grpc
import pytest
from statehouse._client.blocking.client import Statehouse
from statehouse._client.transport import status_codes
from statehouse._client.transport.failure import Certainty
from statehouse.errors import OutcomeUnknownError, StatehouseError
from statehouse_proto.v2 import common_pb2 as common

from statehouse import errors
from tests.fakes.fake_cluster import Break, FakeCluster, Reject
from tests.helpers.blocking_adapter import BlockingAdapter

REASONS = [number for number in common.Reason.values() if number]

# Both clients share the code that maps reasons. Only bare gRPC codes differ between them.
BLOCKING_CLIENT_ONLY = pytest.mark.parametrize(
    "connect", [Statehouse], indirect=True, ids=["threads"]
)


@pytest.fixture(scope="module")
def single_node():
    cluster = FakeCluster(1)
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module", params=[Statehouse, BlockingAdapter], ids=["threads", "asyncio"])
def connect(request):
    return request.param


@pytest.fixture(scope="module")
def retrying_client(connect, single_node):
    single_node.nodes[0]._scripts.clear()
    with connect(single_node.url) as client:
        client.begin_transaction().commit()
        yield client


@pytest.fixture
def no_retry_client(connect, single_node, no_retries):
    """A client for retryable failures. It is new, so that no node is in backoff."""
    single_node.nodes[0]._scripts.clear()
    with connect(single_node.url) as client:
        client.begin_transaction().commit()
        with no_retries():
            yield client


def test_every_reason_and_code_has_a_mapping():
    assert set(status_codes.REASONS) == set(REASONS)
    assert set(status_codes.CODES) == set(grpc.StatusCode)


@pytest.mark.parametrize("table", [status_codes.REASONS, status_codes.CODES])
def test_only_unavailability_and_unknown_outcomes_are_retried(table):
    for mapping in table.values():
        if mapping.retry:
            assert issubclass(
                mapping.error, errors.UnavailableError | OutcomeUnknownError | errors.ServerError
            )


@BLOCKING_CLIENT_ONLY
@pytest.mark.parametrize("reason", REASONS, ids=common.Reason.Name)
def test_a_read_raises_the_class_of_the_reason(
    single_node, no_retry_client, retrying_client, reason
):
    client = no_retry_client if status_codes.REASONS[reason].retry else retrying_client
    single_node.nodes[0]._scripts.clear()
    single_node.nodes[0].script("Get", *[Reject(reason, "the server message")] * 50)
    with pytest.raises(status_codes.REASONS[reason].error, match="the server message"):
        client.get_state("a", "k")


@BLOCKING_CLIENT_ONLY
@pytest.mark.parametrize("reason", REASONS, ids=common.Reason.Name)
def test_a_commit_raises_a_transaction_error_for_every_reason(
    single_node, no_retry_client, retrying_client, reason
):
    client = no_retry_client if status_codes.REASONS[reason].retry else retrying_client
    single_node.nodes[0]._scripts.clear()
    single_node.nodes[0].script("Commit", *[Reject(reason)] * 50)
    with pytest.raises(errors.TransactionError) as caught:
        client.begin_transaction().commit()
    if status_codes.REASONS[reason].certainty is Certainty.MAYBE_APPLIED:
        assert isinstance(caught.value, OutcomeUnknownError)


CODES = [code for code in grpc.StatusCode if code is not grpc.StatusCode.OK]


@pytest.mark.parametrize("code", CODES, ids=str)
def test_bare_code_raises_its_sdk_error_and_never_a_grpc_error(
    single_node, no_retry_client, retrying_client, code
):
    client = no_retry_client if status_codes.CODES[code].retry else retrying_client
    single_node.nodes[0]._scripts.clear()
    single_node.nodes[0].script("Get", *[Break(code)] * 50)
    with pytest.raises(StatehouseError) as caught:
        client.get_state("a", "k")
    if code not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED):
        assert isinstance(caught.value, status_codes.CODES[code].error)
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__


def test_a_call_that_the_node_lacks_says_that_the_cluster_needs_upgrading(
    retrying_client, single_node
):
    single_node.nodes[0]._scripts.clear()
    single_node.nodes[0].script("Get", Break(grpc.StatusCode.UNIMPLEMENTED))
    with pytest.raises(errors.ProtocolError, match=r"nothing was done.*needs upgrading"):
        retrying_client.get_state("a", "k")


def test_foreign_details_are_ignored():
    class Foreign(grpc.RpcError, grpc.Call):
        def code(self):
            return grpc.StatusCode.NOT_FOUND

        def details(self):
            return "gone\n  with lines"

        def trailing_metadata(self):
            return ((status_codes.DETAILS_KEY, b"\xff\xff"), ("other", "x"))

        initial_metadata = time_remaining = cancel = is_active = add_callback = None

    Foreign.__abstractmethods__ = frozenset()
    failure = status_codes.rpc_failure(Foreign(), "n1")
    assert isinstance(failure.error, errors.NotFoundError)
    assert str(failure.error) == "n1 answered NOT_FOUND: gone with lines"


def test_unknown_reason_falls_back_to_its_code(single_node, no_retry_client):
    single_node.nodes[0]._scripts.clear()
    single_node.nodes[0].script("Get", *[Reject(999)] * 50)
    with pytest.raises(errors.UnavailableError):
        no_retry_client.get_state("a", "k")


def test_limit_error_has_its_numbers():
    details = common.ErrorDetails(
        reason=common.REASON_TOO_LARGE,
        message="too large",
        limit=common.LimitExceeded(name="value_bytes_max", maximum=5, actual=9),
    )
    error = status_codes.rejection_from_details(details, "n1").error
    assert (error.limit_name, error.maximum, error.actual) == ("value_bytes_max", 5, 9)


def test_a_host_that_may_be_meant_as_a_directory_gets_a_hint():
    assert "write ./agent-data" in str(status_codes.not_connected("agent-data:50051").error)
    for address in ("localhost:50051", "10.0.0.1:50051", "db.example:50051", "[::1]:50051"):
        assert "directory" not in str(status_codes.not_connected(address).error)
