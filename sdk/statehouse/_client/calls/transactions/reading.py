"""The reads of a transaction. They see one snapshot and its own writes, and join its read set."""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any

from statehouse_proto.v2 import state_pb2 as state

from statehouse import errors
from statehouse._client.calls import reads
from statehouse._client.calls.search import search as searching
from statehouse._client.calls.transactions import own_writes
from statehouse._client.calls.transactions.transaction import BaseTransaction, KeyAddress, Stored
from statehouse._client.session.session import Session
from statehouse._client.wire import decode, requests
from statehouse.models.search import SearchHit
from statehouse.models.state import Get, Scan, StateResult

RangeRequest = state.ListKeysRequest | state.ScanRequest | state.Query

ReadCall = Callable[[Session, Any], Awaitable[tuple[list[Any], int]]]
"""Returns its results, and the commit_ts at which they were read."""


async def get(
    session: Session, tx: BaseTransaction, agent_id: str, key: str, namespace: str | None
) -> StateResult:
    tx._check_usable()
    address = tx._address(agent_id, key, namespace)
    if address not in tx._written and address not in tx._read:
        await choose_snapshot(session, tx)
        while True:
            request = reads.get_request(address, asked_at := tx._read_at, tx._verified)
            response: state.GetResponse = await session.unary("Get", request)
            if tx._read_at is None:
                tx._read_at = response.served_at
            # Otherwise a concurrent first read chose the snapshot while this one was in flight.
            if tx._read_at in (asked_at, response.served_at):
                break
        tx._record_read(address, (response.record, response.served_at))
    return _known(tx, address, key)


async def get_many(
    session: Session, tx: BaseTransaction, agent_id: str, keys: Iterable[str], namespace: str | None
) -> dict[str, StateResult]:
    tx._check_usable()
    request = tx._request(
        state.GetManyRequest, namespace, agent_id=agent_id, keys=keys, verified=tx._verified
    )
    addresses = {key: tx._address(agent_id, key, namespace) for key in request.keys}
    known_addresses = tx._written.keys() | tx._read.keys()
    request.keys[:] = [key for key, address in addresses.items() if address not in known_addresses]
    if request.keys:
        records = await _read_at_snapshot(session, tx, _read_many, request)
        for key, stored in zip(request.keys, records, strict=True):
            tx._record_read(addresses[key], stored)
    return {key: _known(tx, address, key) for key, address in addresses.items()}


async def list_keys(session: Session, tx: BaseTransaction, *key_range: Any) -> list[str]:
    results = await _read_range(session, tx, state.ListKeysRequest, _read_keys, *key_range)
    return [result.key for result in results]


async def scan(session: Session, tx: BaseTransaction, *key_range: Any) -> list[StateResult]:
    return await _read_range(session, tx, state.ScanRequest, reads.scan, *key_range)


async def _read_range(
    session: Session,
    tx: BaseTransaction,
    kind: type[state.ListKeysRequest | state.ScanRequest],
    read: ReadCall,
    agent_id: str,
    prefix: str,
    namespace: str | None,
    limit: int | None,
    reverse: bool,
    after: str,
) -> list[StateResult]:
    """Read one page of a key range, with this transaction's writes applied."""
    tx._check_usable()
    page = requests.page(prefix, limit, after, reverse)
    request = tx._request(
        kind, namespace, agent_id=agent_id, prefix=prefix, page=page, verified=tx._verified
    )
    if limit == 0:
        return []
    buffered = _own_writes_in(tx, request)
    return _merge_page(
        tx, request, limit, buffered, await _read_at_snapshot(session, tx, read, request)
    )


async def search(session: Session, tx: BaseTransaction, query: searching.Search) -> list[SearchHit]:
    tx._check_usable()
    await choose_snapshot(session, tx)
    agent = query.namespace, query.agent_id
    own = own_writes.SearchOverlay(tx._written, agent, query.prefix, query.limit, query.where)
    query = replace(query, limit=own.stored_limit).repeatable()
    hits, served_at = await searching.search(session, query, tx._read_at)
    if tx._read_at is None:
        tx._read_at = served_at
    elif served_at != tx._read_at:
        # A concurrent first read chose the snapshot while this one was in flight.
        hits, _ = await searching.search(session, query, tx._read_at)
    hits = own.apply(hits)
    tx._observe_search(agent, hits, tx._read_at)
    tx._outside_reads().note_records(agent, [h.record for h in hits if h.record.version])
    return hits


async def read_all(
    session: Session, tx: BaseTransaction, queries: tuple[Get | Scan, ...]
) -> list[Any]:
    tx._check_usable()
    if any(query.at is not None for query in queries):
        raise errors.InvalidRequestError(
            "a transaction reads from one snapshot; use the client to read at another point"
        )
    messages = [requests.query(query.namespace or tx.namespace, query) for query in queries]
    buffers = [[] if item.HasField("key") else _own_writes_in(tx, item) for item in messages]
    request = requests.build(state.ReadManyRequest, queries=messages, verified=tx._verified)
    pages = await _read_at_snapshot(session, tx, _read_queries, request) if queries else []
    results: list[Any] = []
    for query, message, writes, result in zip(queries, messages, buffers, pages, strict=True):
        if isinstance(query, Get):
            address = tx._address(query.agent_id, query.key, query.namespace)
            if address not in tx._written:
                tx._record_read(address, result)
            results.append(_known(tx, address, query.key))
        elif query.limit == 0:
            results.append([])
        else:
            records = [decode.result_of(*stored) for stored in result]
            results.append(_merge_page(tx, message, query.limit, writes, records))
    return results


def _known(tx: BaseTransaction, address: KeyAddress, key: str) -> StateResult:
    """Return a new result for a key that this transaction has written or read."""
    if address in tx._written:
        return own_writes.record_of(key, tx._written[address])
    return decode.result_of(*tx._read[address], key)


def _merge_page(
    tx: BaseTransaction,
    request: RangeRequest,
    limit: int | None,
    buffered: list[StateResult],
    committed_records: list[StateResult],
) -> list[StateResult]:
    """Apply buffered writes to a page, and add the range that it covers to the read set."""
    reverse = request.page.reverse
    if limit is not None and len(committed_records) == request.page.limit:
        # Buffered writes after the end of this page belong to the next page.
        end = committed_records[-1].key
        buffered = [write for write in buffered if not _is_after(write.key, end, reverse)]
    by_key = {result.key: result for result in (*committed_records, *buffered)}
    live_records = [result for result in by_key.values() if result.exists]
    page = sorted(live_records, key=lambda result: result.key, reverse=reverse)[:limit]
    last = page[-1].key if len(page) == limit else ""
    names = request.namespace, request.agent_id, request.prefix
    tx._require_range(*names, request.page.after, last, reverse, tx._read_at or 0)
    return page


def _own_writes_in(tx: BaseTransaction, request: RangeRequest) -> list[StateResult]:
    """Return the buffered writes and deletes within a range.

    Also raises the request's page limit by the number of deletes, which may each remove a
    result.
    """
    page, agent = request.page, (request.namespace, request.agent_id)
    buffered = [
        own_writes.record_of(key, value)
        for key, value in own_writes.under(tx._written, agent, request.prefix)
        if not page.after or _is_after(key, page.after, page.reverse)
    ]
    if page.HasField("limit"):
        page.limit += sum(not result.exists for result in buffered)
    return buffered


async def _read_at_snapshot(
    session: Session, tx: BaseTransaction, read: ReadCall, request: Any
) -> list[Any]:
    await choose_snapshot(session, tx)
    if tx._read_at is not None:
        request.at.commit_ts = tx._read_at
    results, served_at = await read(session, request)
    if tx._read_at is None:
        tx._read_at = served_at
    elif served_at != tx._read_at:
        request.at.commit_ts = tx._read_at
        results, _ = await read(session, request)
    return results


async def choose_snapshot(session: Session, tx: BaseTransaction) -> None:
    """With an idempotency key, read from before its commit, or raise AlreadyCommittedError."""
    if tx._idempotency_key is not None and tx._read_at is None:
        unused_at = await tx._idempotency_key.unused_at(session)
        if tx._read_at is None:
            tx._read_at = unused_at


async def _read_many(session: Session, request: state.GetManyRequest) -> tuple[list[Stored], int]:
    records, served_at = await reads.stored_records(session, request)
    return [(record, served_at) for record in records], served_at


async def _read_queries(session: Session, request: state.ReadManyRequest) -> tuple[list[Any], int]:
    return await reads.read_many(session, request, lambda record, served_at: (record, served_at))


async def _read_keys(
    session: Session, request: state.ListKeysRequest
) -> tuple[list[StateResult], int]:
    """List keys as records without values."""
    keys, served_at = await reads.list_keys(session, request)
    return [StateResult(None, 0, 0, True, key) for key in keys], served_at


def _is_after(key: str, other: str, reverse: bool) -> bool:
    return key < other if reverse else key > other
