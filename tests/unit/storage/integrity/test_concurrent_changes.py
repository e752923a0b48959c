"""Verification raises no false alarm beside commits, erasures and trimming."""

from random import Random

import pytest
from statehouse_server.core import limits
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.model import Metadata
from statehouse_server.core.system_records import Erasure, Fork, Removal, Rule
from statehouse_server.storage.integrity import large_agents
from statehouse_server.storage.views import StateView

from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    create,
    delete,
    entry_body,
    system_operation,
    write,
)
from tests.unit.storage.timed_history import HOUR_US

AGENTS, KEYS = "abc", "jkl"


class BusyStore:
    """A store that may apply a random log entry before each read."""

    def __init__(self, seed):
        self.store = MemoryStore()
        self.random = Random(seed)
        self.now_us = START_US
        self._writer = Writer()

    def __getattr__(self, name):
        def read(*arguments):
            if self.random.random() < 0.05:
                self.change()
            return getattr(self.store.rows, name)(*arguments)

        return read

    def change(self):
        self.now_us += self.random.choice((-5, 0, 10))
        if self.random.random() < 0.4:
            erases = self.store.head.erasures > 0
            self.store.apply(entry_body(at_us=self.now_us, erases=erases, trims=not erases))
            return
        last = self.store.head.commit_ts
        metadata = Metadata(
            run_id=self.random.choice(("", "run")), caused_by=(last,) if last else ()
        )
        submission = self._writer.submit(*self._operations(), metadata=metadata, born_at=last)
        self.store.apply(entry_body(submission, at_us=self.now_us))

    def _operations(self):
        choose, last = self.random.choice, self.store.head.commit_ts
        agent, key, point = choose(AGENTS), choose(KEYS), self.random.randint(1, last or 1)
        records = (
            [Removal()],
            [Erasure(), Removal()],
            [Erasure(key=key)],
            [Erasure(before=point)],
            [Fork(choose(AGENTS), choose((point, last or 1)))],
            [Rule(key_prefix=choose(("", key)), versions=1)],
        )
        if self.random.random() < 0.3:
            return [system_operation(record, agent=agent) for record in choose(records)]
        return [
            choose((write, write, delete, create))(choose(KEYS), agent=choose(AGENTS))
            for _ in range(choose((1, 1, 2)))
        ]

    def view(self):
        return StateView(self, self.store.head, lambda: None)


def read_verified(view, agent):
    try:
        list(view.verify_agent("default", agent))
        list(view.scan("default", agent))
    except RequestError as error:
        if error.reason not in (Reason.OVERLOADED, Reason.TRIMMED):
            raise


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.slow if seed > 3 else ()) for seed in range(40)]
)
def test_an_honest_store_passes(seed, monkeypatch):
    monkeypatch.setattr(limits, "ERASURE_ROWS_MAX", 2)
    monkeypatch.setattr(limits, "TRIMMED_OPERATIONS_MAX", 16)
    if seed % 2:
        monkeypatch.setattr(large_agents, "SMALL_AGENT_WRITES_MAX", 0)
    busy = BusyStore(seed)
    for _ in range(8):
        # Retention spares the last hour, so it never overtakes a view.
        busy.now_us += 2 * HOUR_US
        for _ in range(12):
            busy.change()
        *_, result = busy.view().verify()
        assert (result.finished, result.fault) == (True, "")
        for agent in AGENTS:
            read_verified(busy.view(), agent)
    assert busy.store.head.removals
