"""Prepares the runs of `client.rerun`, and records the outcome of each."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.backtest import Backtest
from statehouse._client.calls.past import Past
from statehouse._client.calls.past_reads import Names, label_of, names_of
from statehouse._client.calls.rerun_diffs import Comparison
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import commits, requests
from statehouse._values import codec
from statehouse.errors import ConflictError, InvalidRequestError, NotAnIntegerError, RerunError
from statehouse.models.diff import ABSENT
from statehouse.models.rerun import Rerun

Replacements = Mapping[tuple[str, str], Any] | Mapping[tuple[str, str, str], Any]


class Decisions:
    """The commits of one call of `rerun`."""

    def __init__(
        self, backtest: Backtest, wanted: Iterable[Any], replace: Replacements | None
    ) -> None:
        if not isinstance(wanted, Iterable) or isinstance(wanted, str | bytes):
            raise InvalidRequestError(
                f"commits is {wanted!r:.60}; pass a list of events or commit_ts numbers"
            )
        if not isinstance(replace, Mapping | None):
            raise InvalidRequestError(f"replace is {replace!r:.60}; pass a dict")
        self._backtest, self._shared = backtest, backtest.shared
        for address, value in (replace or {}).items():
            names = _replaced_names(self._shared.namespace, address)
            self._shared.replaced[names] = _record_of(names[2], value)
            self._shared.unused.add(names)
        self._order = [
            requests.checked_number(getattr(each, "commit_ts", each), "commits") for each in wanted
        ]
        self.commits = sorted(set(self._order))
        self._reruns = {commit_ts: Rerun(commit_ts) for commit_ts in self.commits}
        backtest.total = len(self.commits)

    def results(self) -> list[Rerun]:
        """Return the runs in the order that was asked for."""
        return [self._reruns[commit_ts] for commit_ts in self._order]

    def unused_replacements(self) -> list[str]:
        """Return the replaced keys that no run has read."""
        if all(rerun.error is not None for rerun in self._reruns.values()):
            return []
        unused = sorted(self._shared.unused)
        return [f"{label_of(names)} of the namespace {names[0]}" for names in unused]

    async def load(self, session: Session, batch: Sequence[int]) -> list[Past]:
        """Read commits and their inputs."""
        pasts = await self._backtest.load(session, batch)
        for past in pasts:
            self._reruns[past.event.commit_ts].event = past.decoded
            _check_writes(past)
        await self._backtest.read_ahead(session, [past for past in pasts if past.failure is None])
        # In the order of their searches, so that an index only has to move forward.
        return sorted(pasts, key=_first_search)

    async def finish(
        self,
        session: Session,
        past: Past,
        tx: BaseTransaction,
        result: Any,
        error: Exception | None,
    ) -> None:
        """Record the outcome of one run."""
        rerun = self._reruns[past.event.commit_ts]
        if error is None and past.failure is None:
            try:
                rerun._diffs = await Comparison(past, session).diffs(tx)
            except (RerunError, ConflictError, NotAnIntegerError) as failure:
                error = failure
        rerun._result = result
        past.report(rerun, error)


def _check_writes(past: Past) -> None:
    """Fail the run if it could not be compared with the commit."""
    for written in past.event.operations:
        if written.erased or written.trimmed:
            fate = "erased" if written.erased else "trimmed"
            past.refuse(f"what it wrote to {label_of(names_of(written))} was {fate}", is_lost=True)


def _first_search(past: Past) -> int:
    return min((read.read_at for read in past.hits), default=past.at)


def _replaced_names(namespace: str, address: Any) -> Names:
    if not (isinstance(address, tuple) and len(address) in (2, 3)):
        raise InvalidRequestError(
            "replace maps (agent_id, key) or (namespace, agent_id, key) to a value, got"
            f" {address!r:.60}"
        )
    *named, agent_id, key = address
    names = named[0] if named else namespace, agent_id, key
    commits.key_address(*names)  # Validates them.
    return names


def _record_of(key: str, value: Any) -> state.Record:
    record = state.Record(key=key)
    if value is not ABSENT:
        data, is_json, record.value.attachment = codec.encode(value)
        setattr(record.value, "json" if is_json else "raw", data)
        record.exists = True
    return record
