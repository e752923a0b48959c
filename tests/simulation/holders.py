"""Lease holders that pause, and values with a TTL, under clocks that jump.

Each holder acquires a lease, renews it, and makes writes that require it. Sometimes it pauses
beyond the expiry and then continues as if nothing had happened. Leaders expire leases and values as
in production. At the end the log is replayed entry by entry, and every write and expiration is
checked against the log and the simulation's true time.
"""

from random import Random
from typing import NamedTuple

from statehouse_cluster.interfaces import Outcome
from statehouse_server.core import codec, keys, system_records
from statehouse_server.core.codec import EntryBody
from statehouse_server.core.feature_levels import FORK_EXPIRY_LEVEL, TTL_CLOCK_LEVEL
from statehouse_server.core.keys import Table
from statehouse_server.core.model import (
    Action,
    Committed,
    EventBody,
    Expectation,
    Kind,
    Operation,
    Precondition,
    Submission,
    Transaction,
)
from statehouse_server.core.system_records import Fork, Lease, Removal

from tests.oracle.memory_store import MemoryStore
from tests.simulation.checker import Violation
from tests.simulation.history_rows import NAMESPACE
from tests.simulation.node import SimulatedNode
from tests.simulation.world import World

TTL_US = 2_000_000
_HOLDERS = 4
_AGENTS = ("held", "claimed")
_FORK = "fork of held"
_LEASE_NAME_BY_AGENT = {"held": "lock", "claimed": ""}
"""An empty name is a claim: a lease on the whole agent."""


class LeaseHolders:
    """All lease holders of one cluster."""

    def __init__(self, world: World) -> None:
        count = _HOLDERS if world.options.has("holders") else 0
        self.all = [Holder(world, number) for number in range(count)]

    def begin(self) -> None:
        for holder in self.all:
            holder.schedule()


class Holder:
    """A client that assumes it holds its lease until a request is rejected."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._random = Random(f"holder {world.options.seed} {number}")
        self._agent = _AGENTS[number % 2]
        self._client_id = b"holder%010d" % number
        self._name = f"h{number}"
        self._sequence = 0
        self._token = 0
        self._written_at = 0
        self._last_request = ""

    def schedule(self) -> None:
        """Schedule the next request: soon, or long after the lease has expired."""
        pause_s = self._random.choice((0.1, 0.5, 0.5, 3.0 * TTL_US / 1e6))
        self._world.at(self._world.now + pause_s * self._random.random(), self._act)

    def _act(self) -> None:
        if self._world.is_healed:
            return
        leaders = [node for node in self._world.nodes.values() if _is_ready_leader(node)]
        if leaders:
            self._submit(self._random.choice(leaders))
        self.schedule()

    def _submit(self, node: SimulatedNode) -> None:
        lease = system_records.LEASE + _LEASE_NAME_BY_AGENT[self._agent]
        if self._world.options.has("forks") and self._written_at and self._random.random() < 0.2:
            self._use_fork(node)
        elif not self._token:
            self._last_request = "take"
            record = Lease(_LEASE_NAME_BY_AGENT[self._agent], self._name, TTL_US)
            self._propose(node, system_records.operation_of(NAMESPACE, self._agent, record))
        elif self._world.options.has("touches") and self._random.random() < 0.4:
            self._touch_or_attach(node, lease)
        elif self._random.random() < 0.5:
            self._last_request = "renew"
            token, renew = str(self._token).encode(), Action.RENEW.value
            operation = Operation(NAMESPACE, self._agent, lease, Kind.JSON.value, token, renew)
            self._propose(node, operation)
        else:
            self._last_request = "write"
            key = f"k{self._random.randrange(3)}"
            ttl_us = self._random.choice((0, TTL_US, 2 * TTL_US))
            operation = Operation(NAMESPACE, self._agent, key, Kind.JSON.value, b"1", 0, ttl_us)
            held = Expectation.HELD.value
            self._propose(
                node, operation, Precondition(NAMESPACE, self._agent, lease, held, self._token)
            )

    def _use_fork(self, node: SimulatedNode) -> None:
        self._last_request = "fork"
        use = self._random.choice(("begin", "begin", "begin", "remove", "touch"))
        if use == "touch":
            names = NAMESPACE, _FORK, f"k{self._random.randrange(3)}"
            self._propose(node, Operation(*names, Kind.TOMBSTONE.value, b"", Action.TOUCH.value))
            return
        fork = Fork(_AGENTS[0], self._written_at)
        record = fork if use == "begin" else Removal()
        self._propose(node, system_records.operation_of(NAMESPACE, _FORK, record))

    def _touch_or_attach(self, node: SimulatedNode, lease: str) -> None:
        names = NAMESPACE, self._agent, f"k{self._random.randrange(3)}"
        if self._random.random() < 0.8:
            self._last_request = "touch"
            self._propose(node, Operation(*names, Kind.TOMBSTONE.value, b"", Action.TOUCH.value))
            return
        self._last_request = "attach"
        operation = Operation(*names, Kind.JSON.value, b"1", Action.ATTACH.value, 0, b"note")
        held = Precondition(NAMESPACE, self._agent, lease, Expectation.HELD.value, self._token)
        self._propose(node, operation, held)

    def _propose(self, node: SimulatedNode, operation: Operation, *required: Precondition) -> None:
        self._sequence += 1
        transaction = Transaction(
            self._client_id,
            self._sequence,
            f"{self._name}-{self._sequence}",
            (operation,),
            required,
        )
        command = codec.encode_submission(
            Submission(self._world.checker.max_seen_ts, 0, codec.encode_transaction(transaction))
        )
        node.requests.append(lambda raft: raft.propose_all([(command, self)]))
        node.wake(self._world.now)

    def on_outcome(self, node: SimulatedNode, outcome: Outcome) -> None:
        """Treat every response as that of the last request, as a careless client might."""
        result = outcome.result
        if outcome.error is not None:
            return
        status = "done" if isinstance(result, Committed) else "rejected"
        self._world.count(f"holder {self._last_request}: {status}")
        if self._last_request == "fork":
            return
        if not isinstance(result, Committed):
            self._token = 0
        elif self._last_request == "write":
            self._written_at = result.commit_ts
        elif self._last_request == "take":
            self._token = result.commit_ts


def _is_ready_leader(node: SimulatedNode) -> bool:
    return node.raft is not None and node.raft.is_ready()


class _Ttl(NamedTuple):
    duration_us: int
    expires_at_us: int
    is_touched: bool = False


class LeaseChecker:
    """Replays the log of a run, and checks leases and TTLs against a simple model."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._store = MemoryStore()
        self._held: dict[tuple[str, str], int] = {}
        """The commit_ts that granted each (agent, lease)."""
        self._renewed_at_s: dict[tuple[str, str], float] = {}
        """When the last renewal was first applied, in simulation time."""
        self._ttls: dict[tuple[str, str], _Ttl] = {}
        self._past_ttls: dict[int, dict[tuple[str, str], _Ttl]] = {}
        """By commit_ts, what a fork at that point inherits."""
        self._now_us = 0
        """The time by which the current entry counts TTLs."""
        self._is_log_ahead = False

    def check(self) -> None:
        """Raise Violation for a write without its lease, or for a premature expiration."""
        checker = self._world.checker
        for index, payload in checker.entries():
            body, now_s = codec.decode_entry_body(payload), checker.applied_at[index]
            checked_ts = self._store.head.commit_ts
            self._store.index = index - 1
            self._set_time(body)
            (results,) = self._store.apply(body)
            for encoded, result in zip(body.submissions, results, strict=True):
                if not isinstance(result, Committed):
                    continue
                self._allow_restarts(submission := codec.decode_submission(encoded))
                if result.commit_ts > checked_ts:
                    checked_ts = result.commit_ts
                    row = self._store.rows.get(Table.EVENTS, checked_ts.to_bytes(8, "big"))
                    self._check_event(codec.decode_event(row), now_s)
                    self._past_ttls[checked_ts] = dict(self._ttls)
                self._record_renewal(submission, result, now_s)

    def _set_time(self, body: EntryBody) -> None:
        clock_us, log_us = body.committed_at_us, self._store.head.committed_at_us
        self._is_log_ahead = log_us > clock_us + 5_000_000 and body.level >= TTL_CLOCK_LEVEL
        self._now_us = clock_us if self._is_log_ahead else max(clock_us, log_us)

    def _allow_restarts(self, submission: Submission) -> None:
        """Once the clock has gone back, a TTL that the leader reports may start again."""
        for expiration in submission.expirations:
            _, agent_id, key = keys.names(expiration.key)
            for name, ttl in self._ttls.items():
                is_job = name[0] == agent_id and key == system_records.FORK
                if is_job or (self._is_log_ahead and name == (agent_id, key)):
                    expires_at_us = min(ttl.expires_at_us, self._now_us + ttl.duration_us)
                    self._ttls[name] = ttl._replace(expires_at_us=expires_at_us)

    def _replace_fork(self, event: EventBody, key: str) -> None:
        self._ttls = {name: ttl for name, ttl in self._ttls.items() if name[0] != _FORK}
        if key == system_records.REMOVED or event.level < FORK_EXPIRY_LEVEL:
            return
        point = self._store.view().lineage(NAMESPACE, _FORK, event.commit_ts)[0].commit_ts
        for (agent_id, name), ttl in self._past_ttls[point].items():
            if agent_id == _AGENTS[0]:
                self._ttls[_FORK, name] = _Ttl(ttl.duration_us, self._now_us + ttl.duration_us)

    def _record_renewal(self, submission: Submission, result: Committed, now_s: float) -> None:
        if not submission.transaction:
            return
        for operation in codec.decode_transaction(submission.transaction).operations:
            name = operation.agent_id, operation.key
            if operation.action == Action.RENEW:
                self._renewed_at_s[name] = now_s
            elif operation.action == Action.TOUCH:
                self._check_touch(name, result)

    def _check_touch(self, name: tuple[str, str], result: Committed) -> None:
        ttl = self._ttls.get(name)
        if (ttl is not None) != bool(result.versions[0]):
            raise Violation(f"a touch of {name} returned {result.versions}, but its TTL is {ttl}")
        if ttl is not None:
            expires_at_us = self._now_us + ttl.duration_us
            if not self._is_log_ahead and name[0] != _FORK:
                expires_at_us = max(ttl.expires_at_us, expires_at_us)
            self._ttls[name] = _Ttl(ttl.duration_us, expires_at_us, is_touched=True)

    def _check_event(self, event: EventBody, now_s: float) -> None:
        expired_indexes = {
            action.index for action in event.actions if action.action == Action.EXPIRE
        }
        attach_indexes = {
            action.index for action in event.actions if action.action == Action.ATTACH
        }
        ttls_us = {action.index: action.ttl_us for action in event.actions}
        fenced = set()
        for precondition in event.preconditions:
            if precondition.expectation == Expectation.HELD:
                if self._held.get((precondition.agent_id, precondition.key)) != precondition.number:
                    raise Violation(f"{event.txn_id} was written without the lease it requires")
                fenced.add((precondition.agent_id, precondition.key))
        for index, row in enumerate(event.operations):
            name = row.agent_id, row.key
            if row.key.startswith(system_records.LEASE):
                self._check_lease(name, event, index in expired_indexes, row.kind, now_s)
                continue
            if row.agent_id == _FORK and row.key in (system_records.FORK, system_records.REMOVED):
                self._replace_fork(event, row.key)
                continue
            if index in expired_indexes:
                ttl = self._ttls.pop(name, None)
                if ttl is None or ttl.expires_at_us > self._now_us:
                    raise Violation(f"{name} expired too early")
                self._world.cover("value expired")
                if row.agent_id == _FORK:
                    self._world.cover("inherited value expired")
                if ttl.is_touched:
                    self._world.cover("touched value expired")
                continue
            claim = row.agent_id, system_records.LEASE
            if claim in self._held and claim not in fenced:
                raise Violation(
                    f"{event.txn_id} writes to an agent that another holder has claimed"
                )
            if index in attach_indexes:
                continue
            self._ttls.pop(name, None)
            if ttls_us.get(index):
                self._ttls[name] = _Ttl(ttls_us[index], self._now_us + ttls_us[index])

    def _check_lease(
        self, name: tuple[str, str], event: EventBody, is_expired: bool, kind: int, now_s: float
    ) -> None:
        if kind != Kind.TOMBSTONE:
            if name in self._held:
                raise Violation(f"{event.txn_id} acquires {name}, which is already held")
            self._held[name], self._renewed_at_s[name] = event.commit_ts, now_s
            return
        del self._held[name]
        if is_expired:
            self._world.cover("lease expired")
            if now_s < self._renewed_at_s[name] + TTL_US / 1e6:
                raise Violation(
                    f"{name} expired {now_s - self._renewed_at_s[name]:.3f} s after it was renewed"
                )
