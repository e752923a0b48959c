"""Reads keys, lists and scans at one commit_ts."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, NamedTuple

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session.methods import is_stale, method_of
from statehouse._client.session.session import Session
from statehouse._client.wire import attributes, commits, decode, requests
from statehouse._values.codec import Encoded
from statehouse._values.converter import from_json
from statehouse.errors import TooLargeError
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.attributes import DeletedThread
from statehouse.models.history import Head
from statehouse.models.state import StateResult

_VERIFIED_FIELD: Final = state.GetRequest(verified=common.Verified()).SerializeToString()
"""Appended to an encoded request. If `verified` is already set, protobuf keeps its fields."""


async def get_by_address(
    session: Session,
    address: bytes,
    key: str,
    at: int | None,
    verified: bool | Head = False,
) -> StateResult:
    """Read one key, now or at a commit_ts. `address` comes from `commits.key_address`."""
    response: state.GetResponse = await session.unary("Get", get_request(address, at, verified))
    return decode.result_of(response.record, response.served_at, key)


def get_request(address: bytes, at: int | None, verified: bool | Head) -> bytes:
    """Encode a GetRequest. It begins with the address, so the commonest read builds no message."""
    request = address if at is None else address + commits.read_at(at)
    if isinstance(verified, Head):
        request += requests.build(state.GetRequest, verified=verified).SerializeToString()
    elif verified:
        request += _VERIFIED_FIELD
    return request


async def get(session: Session, request: state.GetRequest) -> StateResult:
    """Read one key, with any of the request's options."""
    response: state.GetResponse = await read_one(session, request)
    return decode.result_of(response.record, response.served_at, request.key)


async def get_many(session: Session, request: state.GetManyRequest) -> list[StateResult]:
    """Read several keys at one commit_ts, and return their results in order."""
    records, served_at = await stored_records(session, request)
    return [
        decode.result_of(record, served_at, key)
        for key, record in zip(request.keys, records, strict=True)
    ]


async def stored_records(
    session: Session, request: state.GetManyRequest
) -> tuple[Sequence[state.Record], int]:
    """Return the undecoded records of several keys, and the commit_ts that was read.

    If the response is too large, the keys are read in halves, at the first half's commit_ts.
    """
    try:
        response: state.GetManyResponse = await read_one(session, request)
    except TooLargeError as error:
        if error.limit_name != "message_bytes_max" or len(request.keys) == 1:
            raise
        return await _get_halves(session, request)
    return response.records, response.served_at


def encoded_value(record: state.Record) -> Encoded:
    """Return the stored bytes of a record's value, without its attachment."""
    text = record.value.json
    return Encoded(text or record.value.raw, bool(text))


async def get_ttls(session: Session, request: state.GetManyRequest) -> dict[str, timedelta]:
    """Return the TTL with which each key's value was written, for the keys that have one."""
    response: state.GetManyResponse = await read_one(session, request)
    return ttls_of(response.records)


class Lifetimes(NamedTuple):
    """The TTL of each key whose value has one, and the keys whose value has expired by now."""

    ttls: dict[str, timedelta]
    expired: set[str]


async def lifetimes(
    session: Session, namespace: str, agent_id: str, at: int, keys: Sequence[str]
) -> Lifetimes:
    """Return what became of the values that an agent had at a commit_ts, inherited or not."""
    found = Lifetimes({}, set())
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        request = requests.build(
            state.GetManyRequest,
            namespace=namespace,
            agent_id=agent_id,
            keys=keys[start : start + GET_MANY_KEYS_MAX],
            at=at,
            preview_bytes=0,
            with_ttl=True,
            with_expiry=True,
        )
        records = (await read_one(session, request)).records
        found.ttls.update(ttls_of(records))
        found.expired.update(record.key for record in records if record.expired)
    return found


def ttls_of(records: Sequence[state.Record]) -> dict[str, timedelta]:
    return {record.key: timedelta(0, 0, record.ttl_us) for record in records if record.ttl_us}


async def read_one(session: Session, request: Any) -> Any:
    """Make the unary call for a request and return its response."""
    return await session.unary(method_of(request), request, stale=is_stale(request))


async def model(session: Session, request: Any, kind: type[decode.ModelT]) -> decode.ModelT:
    """Make a unary call and build a model. Fields not in the response come from the request."""
    return decode.to_model(kind, await read_one(session, request), request)


async def items(session: Session, request: Any, field: str) -> list[Any]:
    """Return the decoded items in `field` of each response of a stream."""
    responses = await session.collect(request)
    return [decode.from_wire(item) for response in responses for item in getattr(response, field)]


async def first_items(session: Session, request: Any, field: str, limit: int) -> list[Any]:
    """Like `items`, for a request that has no limit of its own. It stops reading at `limit`."""

    def messages_in(responses: list[Any]) -> list[Any]:
        return [item for response in responses for item in getattr(response, field)]

    responses = await session.collect(request, lambda so_far: len(messages_in(so_far)) >= limit)
    return [decode.from_wire(item) for item in messages_in(responses)[:limit]]


async def deleted_threads(
    session: Session, request: state.ListAttributeHistoryRequest
) -> list[DeletedThread]:
    """Return the result of a request with `deleted_before_us`."""
    agents = [agent for response in await session.collect(request) for agent in response.agents]
    return list(map(attributes.deleted_thread, agents))


async def count_agents(session: Session, request: state.FindAgentsRequest) -> int:
    """Return the result of a request with `count_only`."""
    responses: list[state.FindAgentsResponse] = await session.collect(request)
    count = sum(response.count for response in responses)
    return min(count, request.limit) if request.limit else count


def typed_records(records: list[StateResult], hint: Any, agent_id: str) -> list[StateResult]:
    """Return copies of a scan's records with values of this type. None means no conversion."""
    if hint is None:
        return records
    return [
        replace(row, value=from_json(row.value, hint, f"key {row.key!r} of agent {agent_id!r}"))
        for row in records
    ]


async def list_keys(session: Session, request: state.ListKeysRequest) -> tuple[list[str], int]:
    """Return the live keys of one agent, and the commit_ts that was read."""
    responses: list[state.ListKeysResponse] = await session.collect(request)
    keys = [key for response in responses for key in response.keys]
    return keys, responses[0].served_at if responses else 0


async def scan(session: Session, request: state.ScanRequest) -> tuple[list[StateResult], int]:
    """Return the live records of one agent, and the commit_ts that was read."""
    responses: list[state.ScanResponse] = await session.collect(request)
    results = [
        decode.result_of(record, response.served_at)
        for response in responses
        for record in response.records
    ]
    return results, responses[0].served_at if responses else 0


async def read_many(
    session: Session,
    request: state.ReadManyRequest,
    result_of: Callable[[state.Record, int], Any] | None = None,
) -> tuple[list[Any], int]:
    """Return one result per key query and a list per scan query, and the commit_ts.

    The commit_ts is the one used for queries that have no point of their own. A query with
    `values_after` may have an `OmittedValue` message in place of a result. `result_of` replaces
    `decode.result_of`.
    """
    result_of = result_of or decode.result_of
    per_query: list[list[StateResult | state.OmittedValue]] = [[] for _ in request.queries]
    responses: list[state.ReadManyResponse] = await session.collect(request)
    points = responses[0].points
    for response in responses:
        for query_result in response.results:
            if query_result.HasField("omitted"):
                per_query[query_result.query].append(query_result.omitted)
                continue
            served_at = points[query_result.query] if points else response.served_at
            per_query[query_result.query].append(result_of(query_result.record, served_at))
    results = [
        records[0] if query.WhichOneof("what") == "key" else records
        for query, records in zip(request.queries, per_query, strict=True)
    ]
    return results, responses[0].served_at


async def _get_halves(
    session: Session, request: state.GetManyRequest
) -> tuple[Sequence[state.Record], int]:
    middle = len(request.keys) // 2
    first, second = state.GetManyRequest(), state.GetManyRequest()
    first.CopyFrom(request)
    second.CopyFrom(request)
    del first.keys[middle:], second.keys[:middle]
    records, served_at = await stored_records(session, first)
    second.at.commit_ts = served_at
    # Another node may lag behind the one that served the first half.
    second.consistency = common.CONSISTENCY_LINEARIZABLE
    others, _ = await stored_records(session, second)
    return [*records, *others], served_at
