"""Gives the values that a fork inherits their TTLs, counted from the fork's commit.

That commit only stores a job, and a row in `EXPIRIES` that is due at once. Each time the leader
reports this row, a bounded step examines the next keys of the ancestors. A commit that needs a TTL
before the job has reached its key starts that timer itself, so no result depends on the job's pace.

Only the event of a version says for certain whether it has a TTL. The keys to examine are those
with a row in `TTLS`, which from `FORK_EXPIRY_LEVEL` outlasts its timer. At an earlier fork point
they are all keys.
"""

from typing import Final, NamedTuple

from msgspec import Struct, msgpack, structs

from statehouse_server.core import codec, limits, system_records
from statehouse_server.core.apply.agents import Ancestor
from statehouse_server.core.apply.commits import Commits
from statehouse_server.core.apply.retention.watermarks import is_compacted_range
from statehouse_server.core.apply.timers import Moment, Timers, TtlRow, expiry_key, ttls_of
from statehouse_server.core.feature_levels import FORK_EXPIRY_LEVEL, LEVEL_MIN
from statehouse_server.core.keys import Table, terminated, u64
from statehouse_server.core.model import Kind
from statehouse_server.core.view import Put

JOBS: Final = b"\xff"
"""The key prefix of the jobs in `TTLS`. No agent's key starts with it."""
FORK_KEY: Final = terminated(system_records.FORK)
"""Follows the fork's key in the job's row in `EXPIRIES`."""

_AFTER_SYSTEM_RECORDS: Final = b"\x01"
_WITHOUT_VALUE: Final = (Kind.TOMBSTONE.value, codec.TRIMMED)


class Job(Struct, frozen=True, array_like=True, gc=False):
    """The progress of one fork."""

    forked_at: int
    began: Moment
    """When its TTLs start."""
    user: str = ""
    depth: int = 0
    """The index of the ancestor whose keys are being examined."""
    start: bytes = b""
    """The row key at which to resume; empty for that ancestor's first."""


encode_job = msgpack.Encoder().encode
_decode_job = msgpack.Decoder(Job).decode


def decode_job(row: bytes) -> Job:
    return codec.decoded(_decode_job, row, "row of a fork's TTLs")


def job_rows(agent: bytes, job: Job, scheduled_us: int) -> list[Put]:
    """Returns the rows that store a job, and schedule its next step."""
    scheduled = expiry_key(scheduled_us, agent + FORK_KEY)
    return [
        (Table.TTLS, JOBS + agent, encode_job(job)),
        (Table.EXPIRIES, scheduled, u64(job.forked_at) + job.user.encode()),
    ]


class EventBudgetError(Exception):
    """A log entry has read as many events as it may, and cannot tell whether a value has a TTL."""


class _Event(NamedTuple):
    level: int = LEVEL_MIN
    ttls_us: dict[bytes, int] = {}  # noqa: RUF012


class ForkTimers:
    """The work of one log entry. Its budgets and its cache must not outlast the entry."""

    def __init__(self, commits: Commits, timers: Timers) -> None:
        self._commits = commits
        self._timers = timers
        self._rows_left = limits.FORK_TTL_ROWS_MAX
        self._bytes_left = limits.STEP_BYTES_MAX
        self._events: dict[int, _Event] = {}

    def begin(self, agent: bytes, user: str) -> None:
        """Stores the job of the fork that is committed next."""
        self._schedule(agent, Job(self._commits.commit_ts + 1, self._timers.now, user))

    def step(self, agent: bytes, scheduled_us: int) -> None:
        """Continues a job, and queues its rest behind all else that is due."""
        timers, scheduled = self._timers, expiry_key(scheduled_us, agent + FORK_KEY)
        if not self._has_budget() or timers.row(Table.EXPIRIES, scheduled) is None:
            return
        timers.set_row(Table.EXPIRIES, scheduled, None)
        job = self._job(agent)
        if job is not None and (rest := self._advance(agent, job)):
            self._schedule(agent, rest)
        else:
            timers.set_row(Table.TTLS, JOBS + agent, None)

    def inherit(self, agent: bytes, key: bytes) -> TtlRow | None:
        """Starts and returns the timer of a key that has none, if the job would start one.

        Raises EventBudgetError if the log entry can read no more events.
        """
        if not self._inherits_value(agent, key) or (job := self._job(agent)) is None:
            return None
        if self._bytes_left <= 0:
            raise EventBudgetError
        return self._start(agent, key, job)

    def _has_budget(self) -> bool:
        return self._rows_left > 0 and self._bytes_left > 0

    def _schedule(self, agent: bytes, job: Job) -> None:
        for row in job_rows(agent, job, self._timers.now.time_us):
            self._timers.set_row(*row)

    def _job(self, agent: bytes) -> Job | None:
        """Returns the job of the agent's current generation, unless it is done."""
        row = self._timers.row(Table.TTLS, JOBS + agent)
        job = None if row is None else decode_job(row)
        return job if job and job.forked_at == self._commits.agents.forked_at(agent) else None

    def _advance(self, agent: bytes, job: Job) -> Job | None:
        """Examines keys until the budget is spent; returns None if all are done."""
        ancestry, depth, start = self._commits.agents.ancestry(agent), job.depth, job.start
        while depth < len(ancestry):
            if not self._has_budget():
                return structs.replace(job, depth=depth, start=start)
            self._rows_left -= 1
            ancestor = ancestry[depth]
            found = self._next_key(ancestor, start or ancestor.agent + _AFTER_SYSTEM_RECORDS)
            if not found.startswith(ancestor.agent):
                depth, start = depth + 1, b""
                continue
            key, start = agent + found[len(ancestor.agent) :], found + b"\x00"
            has_timer = (ttl := self._timers.ttl(key)) and ttl.commit_ts == job.forked_at
            if not has_timer and self._inherits_value(agent, key):
                self._start(agent, key, job)
        return None

    def _next_key(self, ancestor: Ancestor, start: bytes) -> bytes:
        if self._event(ancestor.through).level >= FORK_EXPIRY_LEVEL:
            return self._timers.next_key(start)
        return self._commits.records.next_key(start)

    def _inherits_value(self, agent: bytes, key: bytes) -> bool:
        latest = self._commits.latest_of(agent, key)
        has_value = latest is not None and latest[2] not in _WITHOUT_VALUE
        return has_value and self._commits.inherits(agent, key)

    def _start(self, agent: bytes, key: bytes, job: Job) -> TtlRow | None:
        ttl_us = self._inherited_ttl_us(agent, key)
        if not ttl_us:
            return None
        # The fork may have been made while the clock was ahead.
        began = min(job.began, self._timers.now)
        return self._timers.start_expiry(key, ttl_us, job.forked_at, job.user, began)

    def _inherited_ttl_us(self, agent: bytes, key: bytes) -> int:
        """Returns the TTL that an inherited value has in the parent, or 0."""
        agents = self._commits.agents
        commit_ts, (*forks, writer) = agents.source_of(agent, key)
        ttl_us = self._event(commit_ts).ttls_us.get(writer.agent + key[len(agent) :], 0)
        for fork in forks if ttl_us else ():
            generation = agents.generation_at(fork.agent, fork.through)
            if generation and self._event(generation.first_commit_ts).level < FORK_EXPIRY_LEVEL:
                return 0  # That fork has made the value permanent.
        return ttl_us

    def _event(self, commit_ts: int) -> _Event:
        if commit_ts not in self._events:
            row = self._commits.stored_event_row(commit_ts)
            if row is None or is_compacted_range(row):
                self._events[commit_ts] = _Event()
            else:
                self._bytes_left -= len(row)
                event = codec.decode_event(row)
                self._events[commit_ts] = _Event(event.level, ttls_of(event))
        return self._events[commit_ts]
