"""Serves keys and ranges as one commit saw them, or refuses.

Transactions are serializable, so whatever a commit's gets and scans returned was still true just
before it. That state also serves what only the new function reads. Observations are not validated,
and so have points of their own.
"""

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.past_namespace import PastNamespace
from statehouse._client.calls.search.search_index import MovingIndex
from statehouse._client.session import diversion
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse._shared.replicated import markers
from statehouse.errors import PermissionDeniedError, RerunError, StatehouseError, TrimmedError
from statehouse.models.effects import Effect
from statehouse.models.events import TRUNCATED
from statehouse.models.history import Head

Names = tuple[str, str, str]
"""A namespace, an agent, and a key or a prefix."""

Versions = dict[tuple[Names, int, int], state.Record]
"""Records by their names, version and commit_ts."""

EFFECTS: Final = "effects/"
"""An effect's outcome never changes, so it is an input even though no commit records the read."""


@dataclass(slots=True)
class Fetched:
    """The node's answer to one query."""

    query: state.Query
    records: list[state.Record] = field(default_factory=list)
    erased_key: str = ""
    """The query's first key whose value at that point has since been erased."""

    def answers(self, query: state.Query) -> bool:
        """Return whether it has all records of a query that differs only in its limit."""
        own, wanted = self.query.page, query.page
        is_whole = not own.HasField("limit") or len(self.records) < own.limit
        return is_whole or (wanted.HasField("limit") and wanted.limit <= own.limit)


class Shared:
    """What the runs of one call have in common."""

    def __init__(self, namespace: str, verified: bool | Head, live: frozenset[str]) -> None:
        self.namespace = namespace
        """That of the caller."""
        self.live = live
        """The names of the effects that may run."""
        self.replaced: dict[Names, state.Record] = {}
        self.unused: set[Names] = set()
        self.has_ended = False
        self.cluster_id = ""
        self.last_commit_ts = 0
        """That of the current batch."""
        self.indexes: dict[Hashable, MovingIndex] = {}
        """For what was searched most recently."""
        self._verified = verified

    async def fetch(self, session: Session, queries: Sequence[state.Query]) -> list[Fetched]:
        """Run queries in one call."""
        request = requests.build(state.ReadManyRequest, queries=queries, verified=self._verified)
        answers = [Fetched(query) for query in queries]
        for response in await session.collect(request):
            for result in response.results:
                if result.erased_key:
                    answers[result.query].erased_key = result.erased_key
                else:
                    answers[result.query].records.append(result.record)
        return answers


class PastReads:
    """The inputs of one commit.

    A read's `at` is 0 if a client reads the present. The transaction names `self.at`.
    """

    def __init__(self, shared: Shared, event: state.Event) -> None:
        self.shared = shared
        self.event = event
        self.at: int = event.commit_ts - 1
        self.recorded: dict[Names, list[state.Read]] = {}
        for read in event.reads:
            self.recorded.setdefault(names_of(read), []).append(read)
        self.hits = [read for reads in self.recorded.values() for read in reads if read.rank]
        """The recorded reads that a search returned."""
        self.namespace = PastNamespace(event, self.recorded, shared.namespace)
        self.versions: Versions = {}
        """What its batch of commits read."""
        self.fetched: dict[Hashable, Fetched] = {}
        self.unrecorded: dict[str, None] = {}
        self.approximate: dict[str, None] = {}
        self.live: dict[str, None] = {}
        self.live_outcomes: dict[str, Effect] = {}
        """By idempotency key."""
        self.failure: StatehouseError | None = None
        """It counts even if the function catches it, and carries on with a fallback."""

    def refuse(self, problem: str, *, is_lost: bool = False) -> RerunError:
        """Fail the run, and return the error to raise. See `RerunError` for `is_lost`."""
        error = RerunError(f"commit {self.event.commit_ts} cannot be rerun: {problem}")
        error.is_lost = is_lost
        self.failure = self.failure or error
        return error

    def check_running(self) -> None:
        """Fail a run that has outlived its backtest, as after Ctrl-C."""
        if self.shared.has_ended:
            raise self.refuse("the backtest has ended")

    def check_namespace(self, names: Names) -> None:
        """Mark or fail a run that may be using another tenant's agent."""
        if self.namespace.is_stand_in(*names[:2]):
            self.note_approximate(
                f"{names[1]} in {names[0]}, because the commit does not show its own namespace"
            )
        if other := self.namespace.contradiction(*names[:2]):
            raise self.refuse(
                f"an earlier release did not record its namespace, and it used {names[1]} in"
                f" {other}, not in {names[0]}"
            )

    @contextmanager
    def real_calls(self) -> Iterator[None]:
        """Let the block's calls reach the cluster. If one fails, so does the run."""
        try:
            with diversion.to(None):
                yield
        except (TrimmedError, PermissionDeniedError) as error:
            raise self.refuse(str(error), is_lost=isinstance(error, TrimmedError)) from error
        except StatehouseError as error:
            self.failure = self.failure or error
            raise

    def note_unrecorded(self, label: str) -> None:
        """Note a read that the commit does not show."""
        if TRUNCATED in self.event.metadata.extra:
            raise self.refuse(f"it had too many inputs to record, and {label} may be one of them")
        self.unrecorded[label] = None

    def note_approximate(self, label: str) -> None:
        """Note an answer that may differ from the original's."""
        self.approximate[label] = None

    def keep(self, answer: Fetched) -> None:
        """Remember an answer for the rest of the run."""
        self.fetched[identity_of(answer.query)] = answer

    async def fetch(self, session: Session, query: state.Query) -> Fetched:
        """Run a query, unless its answer is known."""
        answer = self.fetched.get(identity_of(query))
        if answer is None or not answer.answers(query):
            with self.real_calls():
                (answer,) = await self.shared.fetch(session, [query])
            self.keep(answer)
        return answer

    # -- Keys

    async def key(self, session: Session, names: Names, at: int) -> state.Record:
        """Answer the function's read of a key."""
        if at not in (0, self.at):
            return await self.stored(session, names, at)
        # The transaction's reads are preconditions, and those of a client are observations.
        is_validated = at == self.at
        reads = [read for read in self.recorded.get(names, ()) if read.observed != is_validated]
        if not reads:
            self.check_namespace(names)
        if names in self.shared.replaced:
            self.shared.unused.discard(names)
            original = await self._original(session, names, reads)
            return self._with_value(original, self.shared.replaced[names])
        if any(read.version != reads[0].version for read in reads):
            raise self.refuse(f"it saw several versions of {label_of(names)}, in an unknown order")
        if reads:
            record = await self.version(session, reads[0])
            # A search's hit does not show when a client read that key.
            is_only_hit = all(read.rank for read in reads)
            if (
                is_only_hit
                and (await self.stored(session, names, self.at)).version != record.version
            ):
                self.note_unrecorded(label_of(names))
            return record
        if names[2].startswith(EFFECTS):
            await self._check_effects_namespace(session, names)
        else:
            self.note_unrecorded(label_of(names))
        return await self.stored(session, names, self.at)

    async def _check_effects_namespace(self, session: Session, names: Names) -> None:
        """Refuse the record of another tenant, which the caller's own client would find."""
        own = self.namespace.name
        is_callers = names[0] == self.shared.namespace != own
        if is_callers and (await self.stored(session, (own, *names[1:]), self.at)).exists:
            raise self.refuse(
                f"its effect {label_of(names)} is in the namespace {own}, not in {names[0]}; call"
                " it through client.with_options(namespace=tx.namespace)"
            )

    async def _original(
        self, session: Session, names: Names, reads: Sequence[state.Read]
    ) -> state.Record:
        """Return the record that is replaced. Its value is not needed, so it may be gone."""
        at, known = self.at, state.Record(committed_at_us=self.event.committed_at_us)
        if reads:
            at, version, commit_ts = reads[0].read_at, reads[0].version, reads[0].commit_ts
            if not version:
                return state.Record()
            if (record := self.versions.get((names, version, commit_ts))) is not None:
                return record
            known.version, known.commit_ts, known.exists = version, commit_ts, True
        with self.real_calls(), suppress(TrimmedError, PermissionDeniedError):
            (answer,) = await self.shared.fetch(session, [query_at(names, at)])
            return known if answer.erased_key else answer.records[0]
        return known

    def _with_value(self, original: state.Record, replacement: state.Record) -> state.Record:
        """Return a record with another value. One that had none is written just before the run."""
        if not replacement.exists:
            return replacement if original.exists else original
        record = state.Record(version=original.version + 1, commit_ts=self.at)
        record.committed_at_us = self.event.committed_at_us
        if original.exists:
            record.CopyFrom(original)
        record.MergeFrom(replacement)
        return record

    async def version(self, session: Session, read: state.Read) -> state.Record:
        """Return the version that a recorded read got."""
        if not read.version:
            return state.Record()
        names = names_of(read)
        record = self.versions.get((names, read.version, read.commit_ts))
        if record is None:
            record = await self.stored(session, names, read.read_at)
        if record.version != read.version:
            raise self.refuse(f"version {read.version} of {label_of(names)} cannot be found")
        return record

    async def stored(self, session: Session, names: Names, at: int) -> state.Record:
        """Return a key as it was at a point."""
        answer = await self.fetch(session, query_at(names, at))
        if answer.erased_key:
            raise self.refuse(f"the value of {label_of(names)} was erased", is_lost=True)
        return answer.records[0]

    # -- Ranges

    async def range(self, session: Session, request: Any, at: int) -> list[state.Record]:
        """Answer the function's scan, or listing of keys."""
        names, page = (request.namespace, request.agent_id, request.prefix), request.page
        limit = page.limit if page.HasField("limit") else None
        if limit == 0:
            return []
        self.check_namespace(names)
        is_now = at in (0, self.at)
        replaced = self.replaced_under(names) if is_now else {}
        # Each replaced key may hide a stored one.
        wider = state.Page(after=page.after, reverse=page.reverse)
        if limit is not None:
            wider.limit = limit + len(replaced)
        answer = await self.fetch(session, query_at(names, at or self.at, wider))
        records = self._with_replaced(answer.records, replaced, page)[:limit]
        last = records[-1].key if len(records) == limit else ""
        if answer.erased_key and not (last and _follows(answer.erased_key, last, page)):
            problem = f"the value of {names[1]}/{answer.erased_key} was erased"
            raise self.refuse(problem, is_lost=True)
        if is_now and not (at == self.at and self._has_range(names, page, last)):
            self.note_unrecorded(f"{label_of(names)}*")
        return records

    def _has_range(self, names: Names, page: state.Page, last: str) -> bool:
        """Return whether the commit read a page that ends at `last`, or "" for no end."""
        if self.at in markers.points_in(self.event.metadata.extra, markers.MESSAGES_AT):
            return True
        for span in self.event.ranges:
            if (span.namespace, span.agent_id, span.prefix) != names:
                continue
            has_start = span.reverse == page.reverse and span.after in ("", page.after)
            if has_start and not (span.last and (not last or _follows(last, span.last, page))):
                return True
        return False

    def replaced_under(self, prefix: Names) -> dict[str, state.Record]:
        """Return the replaced records with a prefix, by key."""
        found = [names for names in self.shared.replaced if is_under(names, prefix)]
        self.shared.unused.difference_update(found)
        return {names[2]: self.shared.replaced[names] for names in found}

    def _with_replaced(
        self, records: list[state.Record], replaced: Mapping[str, state.Record], page: state.Page
    ) -> list[state.Record]:
        if not replaced:
            return records
        by_key = {record.key: record for record in records}
        for key, replacement in replaced.items():
            original = by_key.pop(key, state.Record())
            if replacement.exists and (not page.after or _follows(key, page.after, page)):
                by_key[key] = self._with_value(original, replacement)
        return [by_key[key] for key in sorted(by_key, reverse=page.reverse)]


def names_of(row: Any) -> Names:
    """Return the names in a message about one key."""
    return row.namespace, row.agent_id, row.key


def label_of(names: Names) -> str:
    """Return a key or a prefix as messages name it."""
    return f"{names[1]}/{names[2]}"


def is_under(key: Names, prefix: Names) -> bool:
    """Return whether a key is in a prefix's agent, and begins with it."""
    return key[:2] == prefix[:2] and key[2].startswith(prefix[2])


def query_at(names: Names, at: int, page: state.Page | None = None) -> state.Query:
    """Return the query for a key or, with a page, for a prefix."""
    query = state.Query(namespace=names[0], agent_id=names[1], page=page, as_then=True)
    setattr(query, "key" if page is None else "prefix", names[2])
    query.at.commit_ts = at
    return query


def identity_of(query: state.Query) -> Hashable:
    """Return all of a query but its limit."""
    what = query.key, query.prefix, query.page.after, query.page.reverse
    return query.namespace, query.agent_id, query.at.commit_ts, *what


def _follows(key: str, other: str, page: state.Page) -> bool:
    return key < other if page.reverse else key > other
