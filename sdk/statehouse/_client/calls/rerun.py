"""Loads past commits and their inputs in batches, and records the outcome of each run."""

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import cluster
from statehouse._client.calls.past import Past
from statehouse._client.calls.past_reads import Names, Shared, label_of, names_of, query_at, refusal
from statehouse._client.calls.past_search import erasure_probe
from statehouse._client.calls.rerun_diffs import Comparison
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.transport.node_version import too_old_to
from statehouse._client.wire import commits, decode, requests
from statehouse._values import codec
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    NotAnIntegerError,
    PermissionDeniedError,
    RerunError,
    TrimmedError,
    UnavailableError,
)
from statehouse.limits import GET_MANY_KEYS_MAX
from statehouse.models.diff import ABSENT
from statehouse.models.rerun import Rerun

_BATCH_COMMITS: Final = 128
_RANGE_RECORDS: Final = 64
"""How much of a range is read ahead. If the function needs more, that costs a call."""
_PAGE_RECORDS: Final = 10
"""The same for a range that ended at a limit, which the commit does not record."""


class Backtest:
    """One call of `rerun`."""

    def __init__(
        self, scope: Scope, wanted: Iterable[Any], replace: Mapping[tuple[str, str], Any] | None
    ) -> None:
        scope.check_unpinned()
        if not isinstance(wanted, Iterable) or isinstance(wanted, str | bytes):
            raise InvalidRequestError(
                f"commits is {wanted!r:.60}; pass a list of events or commit_ts numbers"
            )
        if not isinstance(replace, Mapping | None):
            raise InvalidRequestError(f"replace is {replace!r:.60}; pass a dict")
        self.scope = Scope(scope.namespace)
        replaced = (_replacement(scope.namespace, *item) for item in (replace or {}).items())
        self._shared = Shared(dict(replaced), scope.verified)
        self._order = [
            requests.checked_number(getattr(each, "commit_ts", each), "commits") for each in wanted
        ]
        self.reruns = {commit_ts: Rerun(commit_ts) for commit_ts in sorted(self._order)}

    def batches(self) -> Iterator[list[int]]:
        """Yield the commits in ascending order."""
        ordered = list(self.reruns)
        for start in range(0, len(ordered), _BATCH_COMMITS):
            yield ordered[start : start + _BATCH_COMMITS]

    def results(self) -> list[Rerun]:
        """Return the runs in the order that was asked for."""
        return [self.reruns[commit_ts] for commit_ts in self._order]

    def unused_replacements(self) -> list[str]:
        """Return the replaced keys that no run has read, which may be misspelt."""
        has_run = any(rerun.error is None for rerun in self.reruns.values())
        return [label_of(names) for names in sorted(self._shared.unused) if has_run]

    async def load(self, session: Session, batch: list[int]) -> list[Past]:
        """Read commits and their inputs. Return those that can run, and fail the others."""
        # A node that ignores `commits` stops at the limit.
        request = state.ReplayRequest(
            namespace=self.scope.namespace, commits=batch, limit=len(batch)
        )
        events = {e.commit_ts: e for page in await session.collect(request) for e in page.events}
        if not all(event.HasField("unreadable_count") for event in events.values()):
            raise too_old_to("serve a rerun")
        if not session.cluster_id:
            await cluster.any_status(session)
        self._shared.cluster_id = session.cluster_id
        self._shared.last_commit_ts = max(events, default=0)
        pasts = []
        for commit_ts in batch:
            rerun, event = self.reruns[commit_ts], events.get(commit_ts)
            if event is None:
                problem = "it does not exist, was trimmed, or is hidden from this user"
            else:
                rerun.event = decode.event_of(event, "", "")
                decode.add_context(rerun.event, event, with_reads=True, with_before=False)
                if not (problem := _missing_part(event)):
                    pasts.append(Past(self._shared, event))
                    continue
            rerun.error = refusal(commit_ts, problem)
        await self._read_ahead(session, pasts)
        # In the order of their searches, so that an index only has to move forward.
        return sorted(pasts, key=_first_search)

    async def _read_ahead(self, session: Session, pasts: Sequence[Past]) -> None:
        """Read what the commits recorded, each version once. What fails is read again on demand."""
        wanted: dict[Hashable, tuple[Past, state.Query]] = {}
        for past in pasts:
            for names, reads in past.recorded.items():
                for read in reads:
                    version = names, read.version, read.commit_ts
                    if read.commit_ts and version not in wanted:
                        wanted[version] = past, query_at(names, read.read_at)
            for query in self._own_queries(past):
                wanted[len(wanted)] = past, query
        versions = self._shared.versions = {}
        items = list(wanted.values())
        for start in range(0, len(items), GET_MANY_KEYS_MAX):
            chunk = items[start : start + GET_MANY_KEYS_MAX]
            with suppress(TrimmedError, PermissionDeniedError):
                answers = await self._shared.fetch(session, [query for _, query in chunk])
                for (past, query), answer in zip(chunk, answers, strict=True):
                    record = answer.records[0] if query.key else None
                    # Whether an erasure came before a read depends on the reader.
                    if record is not None and record.exists:
                        versions[names_of(query), record.version, record.commit_ts] = record
                    past.keep(answer)

    def _own_queries(self, past: Past) -> Iterator[state.Query]:
        """Yield what a run will probably need, and cannot share with others."""
        for span in past.event.ranges:
            limit = (_PAGE_RECORDS if span.last else _RANGE_RECORDS) + len(self._shared.replaced)
            page = state.Page(limit=limit, after=span.after, reverse=span.reverse)
            yield query_at((span.namespace, span.agent_id, span.prefix), past.at, page)
        yield from (erasure_probe(read) for read in past.event.reads if read.rank == 1)
        for operation in past.event.operations:
            if operation.key and operation.action in (state.ACTION_ADD, state.ACTION_CREATE):
                yield query_at(names_of(operation), past.at)

    async def finish(
        self,
        session: Session,
        past: Past,
        tx: BaseTransaction,
        result: Any,
        error: Exception | None,
    ) -> None:
        """Record the outcome of one run."""
        rerun = self.reruns[past.event.commit_ts]
        if error is None and past.failure is None:
            try:
                rerun._diffs = await Comparison(past, session).diffs(tx)
            except (RerunError, ConflictError, NotAnIntegerError) as failure:
                error = failure
        if isinstance(past.failure, UnavailableError):
            raise past.failure  # Each further run would wait for its timeout too.
        rerun._result, rerun.error = result, past.failure or error
        rerun.unrecorded, rerun.approximate = tuple(past.unrecorded), tuple(past.approximate)
        past.fetched.clear()  # An error's traceback keeps the run alive.


def _missing_part(event: state.Event) -> str:
    """Return why no run could be compared with a commit, or "" if one can."""
    if event.unreadable_count:
        return "it read or wrote an agent that this user may not read"
    for written in event.operations:
        if written.erased or written.trimmed:
            fate = "erased" if written.erased else "trimmed"
            return f"what it wrote to {label_of(names_of(written))} was {fate}"
    return ""


def _first_search(past: Past) -> int:
    return min((read.read_at for read in past.event.reads if read.rank), default=past.at)


def _replacement(namespace: str, address: Any, value: Any) -> tuple[Names, state.Record]:
    if not (isinstance(address, tuple) and len(address) == 2):
        raise InvalidRequestError(f"replace maps (agent_id, key) to a value, got {address!r:.60}")
    agent_id, key = address
    commits.key_address(namespace, agent_id, key)  # Validates the names.
    record = state.Record(key=key)
    if value is not ABSENT:
        data, is_json, record.value.attachment = codec.encode(value)
        setattr(record.value, "json" if is_json else "raw", data)
        record.exists, record.version = True, 1
    return (namespace, agent_id, key), record
