"""Background writers that record their outcomes, and a check of the history against them."""

import threading
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from statehouse import OutcomeUnknownError, ReplayEvent, Statehouse, StatehouseError
from tests.helpers.waiting import TIMEOUT_S

AGENT = "workload"


@dataclass
class WriterOutcomes:
    """One writer's values by outcome: acknowledged (with commit_ts), rejected or unknown."""

    acknowledged: dict[int, int] = field(default_factory=dict)
    rejected: set[int] = field(default_factory=set)
    unknown: set[int] = field(default_factory=set)


class Writers:
    """`count` threads that each write 1, 2, 3, ... to their own key until stopped.

    They pause between writes: fault tests need writes in flight, not a saturated machine.
    """

    def __init__(self, client: Statehouse, count: int, *, pause_s: float = 0.02) -> None:
        self.outcomes = {f"writer-{number}": WriterOutcomes() for number in range(count)}
        self._client = client
        self._pause_s = pause_s
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(key, outcomes), name=key, daemon=True)
            for key, outcomes in self.outcomes.items()
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Stop the writers after their current write."""
        self._stop.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive(), f"{thread.name} is stuck in a write"

    @property
    def acknowledged_count(self) -> int:
        return sum(len(outcomes.acknowledged) for outcomes in self.outcomes.values())

    def _write(self, key: str, outcomes: WriterOutcomes) -> None:
        value = 0
        while not self._stop.wait(self._pause_s):
            value += 1
            tx = self._client.begin_transaction()
            tx.write(AGENT, key, {"value": value})
            try:
                outcomes.acknowledged[value] = tx.commit()
            except OutcomeUnknownError:
                outcomes.unknown.add(value)
            except StatehouseError:
                outcomes.rejected.add(value)


def check_history(client: Statehouse, outcomes: dict[str, WriterOutcomes]) -> None:
    """Assert that the replicated history matches the outcomes that the writers saw."""
    events = list(client.replay(AGENT))
    occurrences = Counter(
        (operation.key, operation.value["value"])
        for event in events
        for operation in event.operations
    )
    commit_ts_of = {
        (operation.key, operation.value["value"]): event.commit_ts
        for event in events
        for operation in event.operations
    }
    duplicates = [entry for entry, times in occurrences.items() if times > 1]
    assert duplicates == [], f"written more than once: {duplicates[:5]}"
    for key, writer_outcomes in outcomes.items():
        lost = [value for value in writer_outcomes.acknowledged if (key, value) not in occurrences]
        assert lost == [], f"{key}: acknowledged and lost: {lost[:5]}"
        mismatches = {
            v: ts for v, ts in writer_outcomes.acknowledged.items() if commit_ts_of[key, v] != ts
        }
        assert mismatches == {}, f"{key}: acknowledged at another commit_ts: {mismatches}"
        phantoms = [value for value in writer_outcomes.rejected if (key, value) in occurrences]
        assert phantoms == [], f"{key}: rejected but written: {phantoms[:5]}"
    _check_order(events)


def _check_order(events: Iterable[ReplayEvent]) -> None:
    versions: Counter[str] = Counter()
    previous_ts = 0
    for event in events:
        assert event.commit_ts > previous_ts, "commit_ts did not increase"
        previous_ts = event.commit_ts
        for operation in event.operations:
            versions[operation.key] += 1
            assert operation.version == versions[operation.key], "versions have gaps"
