"""Clients that book a slot if it looks free. At most one may get each slot.

They read from any node, so what they see may be stale. Only the range precondition of the commit
prevents a double booking.
"""

from random import Random

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec
from statehouse_server.core.model import (
    Committed,
    KeyRange,
    Kind,
    Operation,
    Submission,
    Transaction,
)
from statehouse_server.storage.views import StateView

from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.world import World

_AGENT = "room"
_BOOKERS = 3
_SLOTS_PER_SECOND = 1


class Bookings:
    """All booking clients."""

    def __init__(self, world: World) -> None:
        count = _BOOKERS if world.options.has("bookings") else 0
        self._bookers = [_Booker(world, number) for number in range(count)]

    def begin(self) -> None:
        for booker in self._bookers:
            booker.schedule()

    def check(self, view: StateView) -> None:
        """Raise Violation if a slot is booked twice, or an acknowledged booking is missing."""
        slots: dict[str, str] = {}
        for key in view.keys(NAMESPACE, _AGENT):
            if key is None:
                continue
            slot, _, name = key.partition("/")
            if slot in slots:
                raise Violation(f"slot {slot} is booked by {slots[slot]} and by {name}")
            slots[slot] = name
        for booker in self._bookers:
            for slot in booker.booked:
                if slots.get(slot) != booker.name:
                    raise Violation(f"{booker.name} booked slot {slot}, but the booking is missing")


class _Booker:
    def __init__(self, world: World, number: int) -> None:
        self.name = f"b{number}"
        self.booked: list[str] = []
        self._world = world
        self._random = Random(f"booker {world.options.seed} {number}")
        self._client_id = b"booker%010d" % number
        self._sequence = 0
        self._slots: dict[str, str] = {}
        """Slots by transaction id."""

    def schedule(self) -> None:
        world = self._world
        world.at(world.now + self._random.uniform(0.05, 0.5), self._act)

    def _act(self) -> None:
        world = self._world
        if world.is_healed:
            return
        running = [node for node in world.nodes.values() if node.raft is not None]
        leaders = [node for node in running if node.raft and node.raft.is_ready()]
        if leaders:
            slot = f"{int(world.now * _SLOTS_PER_SECOND):06}"
            with self._random.choice(running).machine.view() as view:
                is_booked = any(view.keys(NAMESPACE, _AGENT, f"{slot}/"))
                seen_at = view.commit_ts
            if not is_booked:
                self._book(leaders[0], slot, seen_at)
        self.schedule()

    def _book(self, leader: object, slot: str, seen_at: int) -> None:
        self._sequence += 1
        txn_id = f"{self.name}-{self._sequence}"
        key = f"{slot}/{self.name}"
        operation = Operation(NAMESPACE, _AGENT, key, Kind.JSON.value, b"1")
        read_range = KeyRange(NAMESPACE, _AGENT, f"{slot}/", "", "", False, seen_at)
        transaction = Transaction(
            self._client_id, self._sequence, txn_id, (operation,), ranges=(read_range,)
        )
        command = codec.encode_submission(
            Submission(self._world.checker.max_seen_ts, 0, codec.encode_transaction(transaction))
        )
        waiter = _Waiter(self, slot)
        leader.requests.append(lambda raft: raft.propose_all([(command, waiter)]))
        leader.wake(self._world.now)


class _Waiter:
    def __init__(self, booker: _Booker, slot: str) -> None:
        self._booker = booker
        self._slot = slot

    def on_outcome(self, _node: object, outcome: Outcome) -> None:
        if outcome.error is not None:
            return
        is_committed = isinstance(outcome.result, Committed)
        self._booker._world.count(f"booking: {'done' if is_committed else 'rejected'}")
        if is_committed:
            self._booker.booked.append(self._slot)
