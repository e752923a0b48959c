"""TTLs, leases and claims agree with a simple model.

Each history mixes writes with a TTL, touches, attaches, forks, leases that are acquired, renewed,
transferred and released, and expirations that are due, early, duplicated or from an earlier leader.
The clock steps back and forth, so that the log's time is sometimes ahead of it.
"""

from typing import NamedTuple

from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec import structs
from statehouse_server.core import codec, system_records
from statehouse_server.core.apply.timers import decode_lease
from statehouse_server.core.errors import Reason
from statehouse_server.core.keys import Table, names
from statehouse_server.core.model import Action, Committed, Expectation, Expiration, Submission
from statehouse_server.core.system_records import Fork, Lease, Removal

from tests.helpers.chain import check_chain
from tests.oracle.memory_store import MemoryStore
from tests.oracle.writing import (
    START_US,
    Writer,
    attach,
    delete,
    entry_body,
    expect,
    system_operation,
    touch,
    write,
)

SECOND_US = 1_000_000
TTL_US = 5 * SECOND_US
TOLERANCE_US = 5 * SECOND_US
AGENTS = ("a", "b")
KEYS = ("k", "inbox/k")
RIVALS = {"": ".statehouse/resume", ".statehouse/resume": ""}
"""An agent's claim, whose name is empty, and this lease exclude each other."""

agents = st.sampled_from(AGENTS)
leases = st.tuples(agents, st.sampled_from(["lock", *RIVALS]))
writes = st.tuples(st.sampled_from(KEYS), st.sampled_from([None, 0, TTL_US, 2 * TTL_US]))
steps = st.one_of(
    st.tuples(
        st.just("write"),
        agents,
        st.lists(writes, min_size=1, max_size=3),
        st.sampled_from(["no token", "token", "stale token"]),
    ),
    st.tuples(st.sampled_from(["acquire", "transfer", "acquire and release", "release"]), leases),
    st.tuples(st.just("renew"), leases, st.booleans()),
    st.tuples(st.sampled_from(["touch", "attach"]), agents, st.sampled_from(KEYS)),
    st.tuples(st.just("expire"), st.integers(0, 3)),
    st.tuples(st.just("fork"), agents),
    st.tuples(st.just("remove"), agents, st.booleans()),
)
histories = st.lists(
    st.tuples(
        st.lists(steps, max_size=6),
        st.sampled_from([0, SECOND_US, TTL_US, -TTL_US, 4 * TTL_US, -4 * TTL_US]),
    ),
    max_size=8,
)


class Value(NamedTuple):
    commit_ts: int
    due_us: int | None
    ttl_us: int = 0
    checked_us: int | None = None
    """When the leader next looks at it; None if a fork has yet to start its timer."""
    ahead_us: int = 0
    """The log's time when it started, if that was ahead of the clock and still is in doubt."""

    def next_check_us(self):
        return min(self.due_us, self.ahead_us - 2 * TOLERANCE_US) if self.ahead_us else self.due_us


class HeldLease(NamedTuple):
    commit_ts: int
    renewed_at: int


class Model:
    """Tracks lease holders and TTLs. Each step returns its submission and expected result."""

    def __init__(self):
        self.writer = Writer()
        self.values: dict[tuple[str, str], Value] = {}
        self.held: dict[tuple[str, str], HeldLease] = {}
        self.existing_agents: set[str] = set()
        self.expirations: list[Expiration] = []
        """All expirations that a leader has ever seen in the store, due or not."""
        self.fork_steps: set[tuple[str, int]] = set()
        self.commit_ts = self.time_us = self.index = self.now_us = self.ahead_us = 0

    def begin_entry(self, at_us):
        self.index += 1
        self.time_us = max(at_us, self.time_us)
        self.ahead_us = self.time_us if self.time_us > at_us + TOLERANCE_US else 0
        self.now_us = at_us if self.ahead_us else self.time_us

    def step(self, name, *arguments):
        return getattr(self, "_" + name.replace(" ", "_"))(*arguments)

    def _expect_commit(self, *operations, preconditions=()):
        self.commit_ts += 1
        return self.writer.submit(*operations, preconditions=preconditions), None

    def _expect_rejection(self, reason, *operations, preconditions=()):
        return self.writer.submit(*operations, preconditions=preconditions), reason

    def _write(self, agent, writes, fencing):
        operations = [
            delete(key, agent=agent)
            if ttl_us is None
            else structs.replace(write(key, agent=agent), ttl_us=ttl_us)
            for key, ttl_us in writes
        ]
        claim = self.held.get((agent, ""))
        preconditions = []
        if fencing != "no token":
            token = (claim.commit_ts if claim else 0) + (fencing == "stale token")
            preconditions = [expect(system_records.LEASE, Expectation.HELD, token, agent=agent)]
        is_inbox_only = all(key.startswith("inbox/") for key, _ in writes)
        if fencing == "stale token" or (
            claim is None if preconditions else claim and not is_inbox_only
        ):
            return self._expect_rejection(
                Reason.STALE_OWNER, *operations, preconditions=preconditions
            )
        result = self._expect_commit(*operations, preconditions=preconditions)
        self.existing_agents.add(agent)
        for key, ttl_us in writes:
            self.values.pop((agent, key), None)
            if ttl_us is not None:
                self.values[agent, key] = self._new_value(self.commit_ts, ttl_us)
                self._start_timer((agent, key))
        return result

    def _new_value(self, commit_ts, ttl_us):
        due_us = self.now_us + ttl_us if ttl_us else None
        return Value(commit_ts, due_us, ttl_us, None, self.ahead_us)

    def _start_timer(self, name):
        value = self.values.get(name)
        if value is None or not value.ttl_us or value.checked_us is not None:
            return
        if (value.due_us, value.ahead_us) > (self.now_us + value.ttl_us, self.ahead_us):
            value = self._new_value(value.commit_ts, value.ttl_us)
        self.values[name] = value._replace(checked_us=value.next_check_us())

    def _restart(self, name):
        value = self.values[name]
        due_us = max(self.now_us + value.ttl_us, 0 if self.ahead_us else value.due_us)
        value = value._replace(due_us=due_us, ahead_us=self.ahead_us)
        self.values[name] = value._replace(checked_us=min(value.checked_us, value.next_check_us()))

    def _check(self, name):
        value = self.values[name]
        is_reached = value.checked_us <= self.now_us
        has_jumped = value.ahead_us and self.now_us >= value.ahead_us - TOLERANCE_US
        is_in_future = self.ahead_us and value.due_us - value.ttl_us > self.now_us + TOLERANCE_US
        if has_jumped or is_in_future:
            self._restart(name)
        elif self.now_us >= value.ahead_us - 2 * TOLERANCE_US:
            self.values[name] = value._replace(ahead_us=0)
        value = self.values[name]
        if is_reached and value.due_us <= self.now_us:
            del self.values[name]
        elif is_reached:
            self.values[name] = value._replace(checked_us=value.next_check_us())

    def _touch(self, agent, key):
        self._start_timer((agent, key))
        if (agent, key) in self.values and self.values[agent, key].ttl_us:
            self._restart((agent, key))
        return self.writer.submit(touch(key, agent=agent)), None

    def _attach(self, agent, key):
        operation = attach(key, b"1", b"note", agent=agent)
        if (agent, "") in self.held and not key.startswith("inbox/"):
            return self._expect_rejection(Reason.STALE_OWNER, operation)
        if (agent, key) not in self.values:
            return self._expect_rejection(Reason.CONFLICT, operation)
        self._start_timer((agent, key))
        return self._expect_commit(operation)

    def _is_taken(self, lease):
        agent, name = lease
        return lease in self.held or (agent, RIVALS.get(name)) in self.held

    def _acquire(self, lease):
        acquire = _acquire_operation(lease)
        if self._is_taken(lease):
            return self._expect_rejection(Reason.LEASE_HELD, acquire)
        result = self._expect_commit(acquire)
        self._begin(lease)
        return result

    def _transfer(self, lease):
        operations = _release_operation(lease), _acquire_operation(lease)
        if lease not in self.held:
            return self._expect_rejection(_lost(lease), *operations)
        result = self._expect_commit(*operations)
        self._begin(lease)
        return result

    def _acquire_and_release(self, lease):
        operations = _acquire_operation(lease), _release_operation(lease)
        if self._is_taken(lease):
            return self._expect_rejection(Reason.LEASE_HELD, *operations)
        self.existing_agents.add(lease[0])
        return self._expect_commit(*operations)

    def _release(self, lease):
        if self.held.pop(lease, None) is None:
            return self._expect_rejection(_lost(lease), _release_operation(lease))
        return self._expect_commit(_release_operation(lease))

    def _renew(self, lease, is_stale_token):
        held = self.held.get(lease)
        token = (held.commit_ts if held else 0) + is_stale_token
        key = system_records.LEASE + lease[1]
        renewal = structs.replace(
            write(key, str(token).encode(), agent=lease[0]), action=Action.RENEW.value
        )
        if held is None or is_stale_token:
            return self._expect_rejection(_lost(lease), renewal)
        self._begin(lease, held.commit_ts)
        return self.writer.submit(renewal), None

    def _expire(self, selection):
        expirations = [
            self.expirations,
            self.expirations[-1:],
            self.expirations[::2],
            self.expirations[-2:] * 2,
        ][selection]
        if not expirations:
            return self._expect_commit()
        before = len(self.values) + len(self.held)
        for expiration in expirations:
            (_, agent, name), number = names(expiration.key), expiration.number
            if name.startswith(system_records.LEASE):
                held = self.held.get((agent, name.removeprefix(system_records.LEASE)))
                if held is not None and held.renewed_at == number:
                    del self.held[agent, name.removeprefix(system_records.LEASE)]
            elif name == system_records.FORK and (agent, number) in self.fork_steps:
                self.fork_steps.remove((agent, number))
                for key in KEYS:
                    self._start_timer((agent, key))
            elif (agent, name) in self.values and self.values[agent, name].checked_us == number:
                self._check((agent, name))
        self.commit_ts += len(self.values) + len(self.held) < before
        return codec.encode_submission(Submission(0, 0, b"", "", tuple(expirations))), None

    def _fork(self, parent):
        name = AGENTS[parent == AGENTS[0]]
        fork = system_operation(Fork(parent, self.commit_ts), agent=name)
        if (name, "") in self.held:
            return self._expect_rejection(Reason.STALE_OWNER, fork)
        if name in self.existing_agents:
            return self._expect_rejection(Reason.AGENT_EXISTS, fork)
        if parent not in self.existing_agents:
            return self._expect_rejection(Reason.AGENT_NOT_FOUND, fork)
        copied = {key: value for (agent, key), value in self.values.items() if agent == parent}
        for key, value in copied.items():
            self.values[name, key] = self._new_value(value.commit_ts, value.ttl_us)
        self.fork_steps.add((name, self.now_us))
        self.existing_agents.add(name)
        return self._expect_commit(fork)

    def _remove(self, agent, is_owner):
        removal, claim = system_operation(Removal(), agent=agent), self.held.get((agent, ""))
        if claim and not is_owner:
            return self._expect_rejection(Reason.STALE_OWNER, removal)
        if agent not in self.existing_agents:
            return self._expect_rejection(Reason.AGENT_NOT_FOUND, removal)
        self.existing_agents.discard(agent)
        for entries in (self.values, self.held):
            for name in [name for name in entries if name[0] == agent]:
                del entries[name]
        preconditions = []
        if claim:
            preconditions = [
                expect(system_records.LEASE, Expectation.HELD, claim.commit_ts, agent=agent)
            ]
        return self._expect_commit(removal, preconditions=preconditions)

    def _begin(self, lease, commit_ts=None):
        self.held[lease] = HeldLease(commit_ts or self.commit_ts, self.index)
        self.existing_agents.add(lease[0])


def _acquire_operation(lease):
    return system_operation(Lease(lease[1], "me", TTL_US), agent=lease[0])


def _release_operation(lease):
    return system_operation(Lease(lease[1]), agent=lease[0])


def _lost(lease):
    """The rejection reason for a lease or claim that is no longer held."""
    return Reason.LEASE_LOST if lease[1] else Reason.STALE_OWNER


@settings(max_examples=60, deadline=None)
@given(histories)
# A removed agent's claim leaves a row, and its next generation inherits a lease record.
@example(
    [([("acquire", ("a", "")), ("remove", "a", True), ("acquire", ("b", "")), ("fork", "b")], 0)]
)
# Whichever of the two rivals comes first keeps the other out, but only on its own agent.
@example(
    [
        ([("acquire", ("a", "")), ("acquire", ("b", ".statehouse/resume"))], 0),
        ([("acquire", ("a", ".statehouse/resume")), ("acquire and release", ("b", ""))], 0),
    ]
)
# A touch outlasts the first TTL, and passes to the version that an attach makes.
@example(
    [
        ([("write", "a", [("k", TTL_US)], "no token")], 0),
        ([("touch", "a", "k"), ("attach", "a", "k")], SECOND_US),
        ([("expire", 0)], TTL_US - SECOND_US),
        ([("expire", 0)], SECOND_US),
    ]
)
# A fork of a fork, whose own timers have not started yet, and a clock that goes back and returns.
@example(
    [
        ([("write", "a", [("k", TTL_US)], "no token"), ("fork", "a")], 0),
        ([("remove", "a", True), ("fork", "b"), ("touch", "b", "k")], -4 * TTL_US),
        ([("expire", 0)], 0),
        ([("expire", 0)], 4 * TTL_US),
        ([("expire", 0)], TTL_US),
    ]
)
def test_expirations_match_the_model(history):
    model, store, clock_us, entries = Model(), MemoryStore(), START_US, []
    for attempts, step_us in history:
        clock_us += step_us
        model.expirations += _expirations(store)
        model.begin_entry(clock_us)
        submissions, expected = [], []
        for attempt in attempts:
            submission, reason = model.step(*attempt)
            submissions.append(submission)
            expected.append(reason)
        entries.append(entry_body(*submissions, at_us=clock_us))
        (results,) = store.apply(entries[-1])
        assert [_reason(result) for result in results] == expected
        _compare(model, store)
    batched = MemoryStore()
    batched.apply(*entries)
    assert batched.rows.tables == store.rows.tables
    assert batched.head == store.head


def _expirations(store):
    for key, row in store.rows.tables[Table.LEASES].items():
        yield Expiration(key, decode_lease(row).renewed_at)
    for key in store.rows.tables[Table.EXPIRIES]:
        yield Expiration(key[8:], int.from_bytes(key[:8], "big"))


def _reason(result):
    return None if isinstance(result, Committed) else Reason(result.reason)


def _compare(model, store):
    head, view = store.head, store.view()
    assert head.commit_ts == model.commit_ts
    # Only a commit advances the stored time.
    model.time_us = head.committed_at_us
    for agent in AGENTS:
        live = [key for key in KEYS if (agent, key) in model.values]
        assert sorted(view.keys("default", agent)) == sorted(live)
    rows = {
        names(key)[1:]: decode_lease(row) for key, row in store.rows.tables[Table.LEASES].items()
    }
    held = {
        (lease.agent_id, lease.name): HeldLease(
            lease.commit_ts, rows[lease.agent_id, system_records.LEASE + lease.name].renewed_at
        )
        for lease in view.leases("default")
    }
    assert held == model.held
    assert head.claims == sum(not name for _, name in held)
    check_chain(view)
