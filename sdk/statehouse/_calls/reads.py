"""Reads keys, lists and scans at one commit_ts."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._session.session import is_stale, method_of
from statehouse._wire import commits, decode
from statehouse.errors import TooLargeError, UpgradeNeededError

if TYPE_CHECKING:
    from statehouse._session.session import Session
    from statehouse.models.state import StateResult


_VERIFIED: Final = state.GetRequest(verified=common.Verified()).SerializeToString()
"""Encoded messages may be appended: it keeps a head that is there already."""


async def get_place(
    session: Session,
    place: bytes,
    key: str,
    at: int | None,
    stale: bool = False,
    verified: bool = False,
) -> StateResult:
    """One key, now or at a commit_ts; `place`: its names, encoded by wire/commits.py.

    They are the beginning of a GetRequest, so the most frequent read builds no message.
    """
    request = place if at is None else place + commits.read_at(at)
    if verified:
        request += _VERIFIED
    response: state.GetResponse = await session.unary("Get", request, stale=stale)
    if verified:
        check_verified(response)
    return decode.result_of(response.record, response.served_at, key)


async def get_many(session: Session, request: state.GetManyRequest) -> list[StateResult]:
    """Several keys at one commit_ts, one result for each, in order.

    Records too large for one message are read in halves, the second at the commit_ts of the first.
    """
    try:
        response: state.GetManyResponse = await ask(session, request)
    except TooLargeError as error:
        if error.limit_name != "message_bytes_max" or len(request.keys) == 1:
            raise
        return await _get_halves(session, request)
    if request.HasField("verified"):
        check_verified(response)
    return [
        decode.result_of(record, response.served_at, key)
        for key, record in zip(request.keys, response.records, strict=True)
    ]


async def get_ttls(session: Session, request: state.GetManyRequest) -> dict[str, timedelta]:
    """For how long the values of keys were written, where they were to end."""
    response: state.GetManyResponse = await ask(session, request)
    return {one.key: timedelta(0, 0, one.ttl_us) for one in response.records if one.ttl_us}


def check_verified(*responses: Any) -> None:
    """Refuses the answers of a node that does not know how to verify them."""
    if not all(response.verified for response in responses):
        raise UpgradeNeededError(
            "the node's release does not support verified reads: upgrade it, or omit verified"
        )


async def ask(session: Session, request: Any) -> Any:
    """The response to a request that is answered by one message."""
    return await session.unary(method_of(request), request, stale=is_stale(request))


async def model(session: Session, request: Any, kind: type[decode.ModelT]) -> decode.ModelT:
    """The same as a model; what the response does not repeat is taken from the request."""
    return decode.facts_of(kind, await ask(session, request), request)


async def _collect(session: Session, request: Any) -> list[Any]:
    responses = await session.collect(request)
    # Not all requests have this field.
    if getattr(request, "verified", None) is not None and request.HasField("verified"):
        check_verified(*responses)
    return responses


async def items(session: Session, request: Any, field: str) -> list[Any]:
    """The items of a list, which stand in `field` of each response."""
    responses = await _collect(session, request)
    return [decode.as_read(item) for response in responses for item in getattr(response, field)]


async def scan(session: Session, request: state.ScanRequest) -> tuple[list[StateResult], int]:
    """The live records of one agent, and the commit_ts of that state."""
    responses: list[state.ScanResponse] = await _collect(session, request)
    results = [
        decode.result_of(record, response.served_at)
        for response in responses
        for record in response.records
    ]
    return results, responses[0].served_at if responses else 0


async def read_many(session: Session, request: state.ReadManyRequest) -> tuple[list[Any], int]:
    """A result for each query of a key, a list of them for each other one, and the commit_ts.

    That is the one of the queries that name none.
    """
    answers: list[list[StateResult]] = [[] for _ in request.queries]
    responses: list[state.ReadManyResponse] = await _collect(session, request)
    moments = responses[0].moments
    if not moments and any(query.HasField("at") for query in request.queries):
        raise UpgradeNeededError(
            "the node's release does not support a separate point for each query: upgrade it, or"
            " read each point in its own call"
        )
    for response in responses:
        for answer in response.answers:
            served_at = moments[answer.query] if moments else response.served_at
            answers[answer.query].append(decode.result_of(answer.record, served_at))
    results = [
        found[0] if query.WhichOneof("what") == "key" else found
        for query, found in zip(request.queries, answers, strict=True)
    ]
    return results, responses[0].served_at


async def _get_halves(session: Session, request: state.GetManyRequest) -> list[StateResult]:
    middle = len(request.keys) // 2
    one, other = state.GetManyRequest(), state.GetManyRequest()
    one.CopyFrom(request)
    other.CopyFrom(request)
    del one.keys[middle:], other.keys[:middle]
    results = await get_many(session, one)
    other.at.commit_ts = results[0].served_at
    # Another node may lag behind the one that served the first half.
    other.consistency = common.CONSISTENCY_LINEARIZABLE
    return results + (await get_many(session, other))
