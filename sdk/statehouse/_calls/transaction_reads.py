"""Reads within a transaction: all at one commit_ts, and each checked by the commit."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from statehouse_proto.v2 import state_pb2 as state

from statehouse import values
from statehouse._calls import reads
from statehouse._calls.transaction import too_many
from statehouse._calls.transaction_actions import ActingTransaction
from statehouse._wire import commits, requests
from statehouse.errors import InvalidRequestError
from statehouse.limits import TRANSACTION_RANGES_MAX
from statehouse.models.state import Get, StateResult

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from statehouse._session.session import Session
    from statehouse.models.state import Scan

    Stretch = state.ListKeysRequest | state.ScanRequest | state.Query
    Read = Callable[[Session, Any], Awaitable[tuple[list[Any], int]]]
    """Returns results and the commit_ts that they speak for."""


class ReadingTransaction(ActingTransaction):
    """Adds reads to a transaction; they see its own writes.

    The commit fails if a key that was read has changed, or if anybody wrote to the stretch of keys
    that a list has walked.
    """

    _verified = False
    """Whether the nodes prove what is read."""
    _read_at: int | None = None
    """The commit_ts of the state that all reads see; chosen by the first one."""

    async def _get(
        self, session: Session, agent_id: str, key: str, namespace: str | None
    ) -> StateResult:
        self._check_usable()
        place = self._place(agent_id, key, namespace)
        if place in self._written:
            return self._own(place, key)
        if place in self._read:
            return self._read[place]
        read = partial(reads.get_place, session, place, key, verified=self._verified)
        result = await read(self._read_at)
        if self._read_at is None:
            self._read_at = result.served_at
        elif result.served_at != self._read_at:
            # Two tasks made the first reads at once, and the other one was faster.
            result = await read(self._read_at)
        return self._note(place, result)

    async def _get_many(
        self, session: Session, agent_id: str, keys: Iterable[str], namespace: str | None
    ) -> dict[str, StateResult]:
        self._check_usable()
        request = self._request(
            state.GetManyRequest, namespace, agent_id=agent_id, keys=keys, verified=self._verified
        )
        places = {key: self._place(agent_id, key, namespace) for key in request.keys}
        known = self._written.keys() | self._read.keys()
        request.keys[:] = [key for key, place in places.items() if place not in known]
        if request.keys:
            for result in await self._at_one_point(session, _read_many, request):
                self._note(places[result.key], result)
        return {
            key: self._own(place, key) if place in self._written else self._read[place]
            for key, place in places.items()
        }

    async def _list_keys(self, session: Session, *stretch: Any) -> list[str]:
        found = await self._walk(session, state.ListKeysRequest, _read_keys, *stretch)
        return [result.key for result in found]

    async def _scan(self, session: Session, *stretch: Any) -> list[StateResult]:
        return await self._walk(session, state.ScanRequest, reads.scan, *stretch)

    async def _walk(
        self,
        session: Session,
        kind: type[state.ListKeysRequest | state.ScanRequest],
        read: Read,
        agent_id: str,
        prefix: str,
        namespace: str | None,
        limit: int | None,
        reverse: bool,
        after: str,
    ) -> list[StateResult]:
        """The live keys of a stretch, own writes among them, in the order walked."""
        self._check_usable()
        page = requests.page(prefix, limit, after, reverse)
        request = self._request(
            kind, namespace, agent_id=agent_id, prefix=prefix, page=page, verified=self._verified
        )
        if limit == 0:
            return []
        own = self._own_within(request)
        return self._merged(request, limit, own, await self._at_one_point(session, read, request))

    async def _read_all(self, session: Session, queries: tuple[Get | Scan, ...]) -> list[Any]:
        self._check_usable()
        if any(one.at is not None for one in queries):
            raise InvalidRequestError(
                "a transaction reads everything at one commit: read the past with the client"
            )
        asked = [requests.query(one.namespace or self.namespace, one) for one in queries]
        own = [[] if query.HasField("key") else self._own_within(query) for query in asked]
        request = requests.build(state.ReadManyRequest, queries=asked, verified=self._verified)
        answers = await self._at_one_point(session, reads.read_many, request) if queries else []
        results: list[Any] = []
        for one, query, mine, answer in zip(queries, asked, own, answers, strict=True):
            if isinstance(one, Get):
                place = self._place(one.agent_id, one.key, one.namespace)
                is_own = place in self._written
                results.append(self._own(place, one.key) if is_own else self._note(place, answer))
            elif one.limit == 0:
                results.append([])
            else:
                results.append(self._merged(query, one.limit, mine, answer))
        return results

    def _note(self, place: bytes, result: StateResult) -> StateResult:
        """Lets the commit check a key that was read; returns what its first read gave."""
        if place not in self._read:
            self._require(commits.expects_version(place, result.version))
            self._read[place] = result
        return self._read[place]

    def _merged(
        self,
        request: Stretch,
        limit: int | None,
        own: list[StateResult],
        committed: list[StateResult],
    ) -> list[StateResult]:
        """The keys of a page with own writes among them; lets the commit check what was walked."""
        reverse = request.page.reverse
        if limit is not None and len(committed) == request.page.limit:
            # Own keys behind the page belong to the next one.
            end = committed[-1].key
            own = [result for result in own if not _is_behind(result.key, end, reverse)]
        by_key = {result.key: result for result in (*committed, *own)}
        live = [result for result in by_key.values() if result.exists]
        found = sorted(live, key=lambda result: result.key, reverse=reverse)[:limit]
        last = found[-1].key if len(found) == limit else ""
        self._record_range(request, last)
        return found

    def _require_unwritten(self, agent_id: str, prefix: str, since: int) -> None:
        """Lets the commit fail if anybody wrote to keys with the prefix after commit_ts `since`."""
        self._read_at = since
        self._record_range(
            self._request(state.ListKeysRequest, None, agent_id=agent_id, prefix=prefix), ""
        )

    def _record_range(self, request: Stretch, last: str) -> None:
        """Lets the commit check the stretch that was walked, up to the key `last`."""
        walked = state.KeyRange(
            namespace=request.namespace,
            agent_id=request.agent_id,
            prefix=request.prefix,
            after=request.page.after,
            last=last,
            reverse=request.page.reverse,
            commit_ts=self._read_at or 0,
        )
        encoded = commits.field(commits.RANGE, walked.SerializeToString())
        if encoded in self._ranges:
            return
        if len(self._ranges) == TRANSACTION_RANGES_MAX:
            raise too_many("ranges", TRANSACTION_RANGES_MAX)
        self._ranges += (encoded,)

    def _own(self, place: bytes, key: str) -> StateResult:
        written = self._written[place]
        if written == values.UNKNOWN:
            raise InvalidRequestError(
                f"what key {key!r} holds after increment() or create() is decided by the commit:"
                " read it before them, or after the commit"
            )
        if written is None:
            return StateResult(None, 0, 0, False, key)
        return StateResult(values.decode(*written), 0, 0, True, key)

    def _own_within(self, request: Stretch) -> list[StateResult]:
        """The transaction's own writes and deletes within a stretch.

        Asks for a longer page by the number of deletes, since these leave gaps in it.
        """
        page, own = request.page, []
        for place in self._written:
            # The names of a key are the beginning of a GetRequest.
            names = state.GetRequest.FromString(place)
            if (
                (names.namespace, names.agent_id) == (request.namespace, request.agent_id)
                and names.key.startswith(request.prefix)
                and (not page.after or _is_behind(names.key, page.after, page.reverse))
            ):
                own.append(self._own(place, names.key))
        if page.HasField("limit"):
            page.limit += sum(not result.exists for result in own)
        return own

    async def _at_one_point(self, session: Session, read: Read, request: Any) -> list[Any]:
        if self._read_at is not None:
            request.at.commit_ts = self._read_at
        results, served_at = await read(session, request)
        if self._read_at is None:
            self._read_at = served_at
        elif served_at != self._read_at:
            request.at.commit_ts = self._read_at
            results, _ = await read(session, request)
        return results


async def _read_many(
    session: Session, request: state.GetManyRequest
) -> tuple[list[StateResult], int]:
    results = await reads.get_many(session, request)
    return results, results[0].served_at


async def _read_keys(
    session: Session, request: state.ListKeysRequest
) -> tuple[list[StateResult], int]:
    """The keys as results without their values."""
    responses: list[state.ListKeysResponse] = await session.collect(request)
    keys = [key for response in responses for key in response.keys]
    return [StateResult(None, 0, 0, True, key) for key in keys], responses[0].served_at


def _is_behind(key: str, other: str, reverse: bool) -> bool:
    return key < other if reverse else key > other
