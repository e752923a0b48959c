"""What every kind of rerun shares: its options, the loading of past commits, and its progress."""

import warnings
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, TypeVar

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import cluster
from statehouse._client.calls.past import Past
from statehouse._client.calls.past_reads import Shared, Versions, names_of, query_at
from statehouse._client.calls.past_search import erasure_probe
from statehouse._client.calls.scope import Scope
from statehouse._client.session.session import Session
from statehouse._client.transport.node_version import too_old_to
from statehouse._client.wire import decode
from statehouse._values import callbacks
from statehouse.errors import InvalidRequestError, PermissionDeniedError, TrimmedError
from statehouse.limits import GET_MANY_KEYS_MAX

Item = TypeVar("Item")

_BATCH_COMMITS: Final = 128
_RANGE_RECORDS: Final = 64
"""How much of a range is read ahead. If the function needs more, that costs a call."""
_PAGE_RECORDS: Final = 10
"""The same for a range that ended at a limit, which the commit does not record."""


class Backtest:
    """One call that reruns many things. `Overlap` starts its runs."""

    def __init__(
        self,
        scope: Scope,
        live: Iterable[str],
        concurrency: int,
        progress: Callable[[int, int], object] | None,
    ) -> None:
        scope.check_unpinned()
        callbacks.check_function(progress, "progress")
        if type(concurrency) is not int or concurrency < 1:
            raise InvalidRequestError(f"concurrency is {concurrency!r:.60}; pass 1 or more")
        self.shared = Shared(scope.namespace, scope.verified, _effect_names(live))
        self.concurrency = concurrency
        self.total = 0
        """The number of runs, for `progress`."""
        self._progress = progress
        self._done = 0

    def advance(self) -> None:
        """Report that a run has ended."""
        self._done += 1
        if self._progress is not None:
            self._progress(self._done, self.total)

    async def load(self, session: Session, commits: Sequence[int]) -> list[Past]:
        """Return a new past for each entry. That of a commit that cannot be read has failed."""
        if not commits:
            return []
        wanted = sorted(set(commits))
        # A node that ignores `commits` stops at the limit.
        request = state.ReplayRequest(
            namespace=self.shared.namespace, commits=wanted, limit=len(wanted)
        )
        events = {e.commit_ts: e for page in await session.collect(request) for e in page.events}
        if not all(event.HasField("unreadable_count") for event in events.values()):
            raise too_old_to("serve a rerun")
        if not session.cluster_id:
            await cluster.any_status(session)
        self.shared.cluster_id = session.cluster_id
        self.shared.last_commit_ts = max(events, default=0)
        return [self._past_of(commit_ts, events.get(commit_ts)) for commit_ts in commits]

    def _past_of(self, commit_ts: int, event: state.Event | None) -> Past:
        if event is None:
            past = Past(self.shared, state.Event(commit_ts=commit_ts))
            past.refuse("it does not exist, was trimmed, or is hidden from this user")
            return past
        past = Past(self.shared, event)
        past.decoded = decode.event_of(event, "", "")
        decode.add_context(past.decoded, event, with_reads=True, with_before=False)
        if event.unreadable_count:
            past.refuse("it read or wrote an agent that this user may not read")
        return past

    async def read_ahead(self, session: Session, pasts: Sequence[Past]) -> None:
        """Read what the commits recorded, each version once. What fails is read again on demand."""
        wanted: dict[Hashable, tuple[Past, state.Query]] = {}
        versions: Versions = {}
        for past in pasts:
            past.versions = versions
            for names, reads in past.recorded.items():
                for read in reads:
                    version = names, read.version, read.commit_ts
                    if read.commit_ts and version not in wanted:
                        wanted[version] = past, query_at(names, read.read_at)
            for query in self._own_queries(past):
                wanted[len(wanted)] = past, query
        items = list(wanted.values())
        for start in range(0, len(items), GET_MANY_KEYS_MAX):
            chunk = items[start : start + GET_MANY_KEYS_MAX]
            with suppress(TrimmedError, PermissionDeniedError):
                answers = await self.shared.fetch(session, [query for _, query in chunk])
                for (past, query), answer in zip(chunk, answers, strict=True):
                    record = answer.records[0] if query.key else None
                    # Whether an erasure came before a read depends on the reader.
                    if record is not None and record.exists:
                        versions[names_of(query), record.version, record.commit_ts] = record
                    past.keep(answer)

    def _own_queries(self, past: Past) -> Iterator[state.Query]:
        """Yield what a run will probably need, and cannot share with others."""
        for span in past.event.ranges:
            limit = (_PAGE_RECORDS if span.last else _RANGE_RECORDS) + len(self.shared.replaced)
            page = state.Page(limit=limit, after=span.after, reverse=span.reverse)
            yield query_at((span.namespace, span.agent_id, span.prefix), past.at, page)
        yield from (erasure_probe(read) for read in past.hits if read.rank == 1)
        for operation in past.event.operations:
            if operation.key and operation.action in (state.ACTION_ADD, state.ACTION_CREATE):
                yield query_at(names_of(operation), past.at)


def batches(items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Yield as many items at a time as should be loaded together."""
    for start in range(0, len(items), _BATCH_COMMITS):
        yield items[start : start + _BATCH_COMMITS]


def warn_of_unread(replaced: Iterable[str], stacklevel: int) -> None:
    """Warn of replaced keys that no run has read, which may be misspelt."""
    for name in replaced:
        warnings.warn(f"no run has read the replaced key {name}", stacklevel=stacklevel + 1)


def _effect_names(live: Iterable[str]) -> frozenset[str]:
    if isinstance(live, str | bytes) or not isinstance(live, Iterable):
        raise InvalidRequestError(
            f'live is {live!r:.60}; pass a list of the names of effects, such as ["model"]'
        )
    names = list(live)
    if others := [name for name in names if not isinstance(name, str)]:
        raise InvalidRequestError(f"live has {others[0]!r:.60}; pass the names of effects")
    return frozenset(names)
