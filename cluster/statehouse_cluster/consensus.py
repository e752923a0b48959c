"""Runs the raft thread and carries requests to it: the public face of this package.

Any thread may propose, read and change members. Requests wait in an inbox until the raft thread
takes them; `deliver` gets the outcomes of each round together. An exception on the raft thread ends
the node (`on_fatal`), since nothing uncertain may be acknowledged. It must not know what commands
mean, nor Raft's rules.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from statehouse_cluster.interfaces import (
    Member,
    MembershipRejectedError,
    MemberStatus,
    NotLeaderError,
    Outcome,
    Role,
    Status,
)
from statehouse_cluster.membership import learner
from statehouse_cluster.raft.configuration import Change
from statehouse_cluster.startup import Parts, StartupStoppedError, start_parts

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from statehouse_cluster.interfaces import AddProgress, Deliver, StateMachine, Ticket
    from statehouse_cluster.raft.engine import Engine
    from statehouse_cluster.raft.state import Standing
    from statehouse_cluster.settings import ClusterSettings

_CALL_S = 10.0
_LINK_S = 1.0
_LINK_PAUSE_S = 0.02
_TIMERS_S = 0.01
"""How often the timers of links and snapshots run, at most."""

_PROGRESS_S = 600.0
"""How often a leader stores how far its followers have acknowledged."""

_T = TypeVar("_T")


class Consensus:
    """One node of a cluster that agrees on one log.

    deliver: gets the outcomes of `propose_all` and `barrier`, on the raft thread; must not block.
    on_status: gets each newly published status, on the raft thread; must not block.
    on_fatal: gets the error that ended the raft thread; the process must not go on serving.
    report: gets lines for the log.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        machine: StateMachine,
        *,
        deliver: Deliver,
        on_status: Callable[[Status], None],
        on_fatal: Callable[[BaseException], None],
        report: Callable[[str], None],
    ) -> None:
        self._settings = settings
        self._machine = machine
        self._deliver = deliver
        self._on_status = on_status
        self._on_fatal = on_fatal
        self._report = report
        self._inbox: deque[Callable[[Engine], None]] = deque()
        self._commands: deque[tuple[bytes, Ticket]] = deque()
        self._readers: deque[Ticket] = deque()
        self._wake: Callable[[], None] = lambda: None
        self._stop = threading.Event()
        self._parts: Parts | None = None
        self._status = _unknown(settings)
        self._published_at = 0.0
        self._heard_at = -math.inf
        self._standing: Standing | None = None
        self._timers_due_at = 0.0
        self._progress_due_at = 0.0
        self._thread = threading.Thread(target=self._run, name="raft", daemon=True)

    # -- Any thread

    def start(self) -> None:
        """Starts the raft thread and returns at once; `status` shows its progress."""
        self._thread.start()

    def status(self) -> Status:
        """The latest published status."""
        return self._status

    def clocks_ahead_s(self) -> dict[str, float]:
        """How far the wall clock of each follower is ahead of this leader's, in seconds."""
        return {} if self._parts is None else self._parts.engine.clocks_ahead_s()

    def leader_silent_s(self) -> float:
        """How long this node has neither led nor heard a leader; infinite: not since its start."""
        return time.monotonic() - self._heard_at

    def propose_all(self, proposals: Sequence[tuple[bytes, Ticket]]) -> None:
        """Proposes commands. The outcome of each is its result; NotLeaderError or OverloadedError
        if it was not proposed; or OutcomeUnknownError."""
        self._commands.extend(proposals)
        self._wake()

    def barrier(self, ticket: Ticket) -> None:
        """Requests a linearizable read point: the applied index, or NotLeaderError."""
        self._readers.append(ticket)
        self._wake()

    def call(self, action: Callable[[Engine], _T]) -> _T:
        """Runs an action on the raft thread between two rounds and returns its result; blocks.

        After a TimeoutError it still runs, in its turn.
        """
        reply: Future[_T] = Future()

        def run(engine: Engine) -> None:
            try:
                reply.set_result(action(engine))
            except Exception as error:
                reply.set_exception(error)

        self._inbox.append(run)
        self._wake()
        return reply.result(_CALL_S)

    def forget_log(self, index: int) -> None:
        """Removes log entries up to `index` from this disk; `status` shows when that is done.

        Call it when the state machine can do without them. Blocks until the raft thread knows.
        """
        self.call(lambda engine: engine.forget_log(index))

    def add_member(self, peer_address: str, progress: Callable[[AddProgress], None]) -> Member:
        """Adds the node that waits at an address: it catches up, then votes. Blocks until then.

        Raises NotLeaderError, MembershipBusyError, MembershipRejectedError or OutcomeUnknownError.
        """
        return learner.add_member(self, self._require_parts(), peer_address, progress)

    def remove_member(self, name: str) -> None:
        """Removes a member and its disk for good; blocks until that is committed.

        Raises NotLeaderError, MembershipBusyError, MembershipRejectedError (removing the leader
        itself: transfer first) or OutcomeUnknownError.
        """
        self.change(Change.REMOVE, Member(name, "", "", ""))

    def change(self, change: Change, member: Member) -> None:
        """Proposes one membership change; blocks until it is committed."""
        ended: Future[None] = Future()
        self.call(lambda engine: engine.change(change, member, ended))
        ended.result()

    def transfer(self, name: str | None) -> Member:
        """Hands leadership to a member, by default to the one that is level; blocks until then.

        Raises NotLeaderError, MembershipBusyError or MembershipRejectedError.
        """
        if name is not None and name != self._settings.name:
            self._await_link(name)
        ended: Future[str] = Future()
        self.call(lambda engine: engine.transfer(name, ended))
        target = ended.result()
        member = self.call(lambda engine: engine.configuration().get(target))
        if member is None:
            raise MembershipRejectedError(f"{target} is no member any more")
        return member

    def _await_link(self, name: str) -> None:
        """Gives a member that has just joined, or started, a moment to be connected."""
        give_up_at = time.monotonic() + _LINK_S
        while time.monotonic() < give_up_at and self.call(
            lambda engine: engine.configuration().get(name) and not engine.is_connected(name)
        ):
            time.sleep(_LINK_PAUSE_S)

    def stop(self, *, hand_over: bool, timeout_s: float) -> None:
        """Ends the raft thread; a leader with followers hands its leadership over first."""
        give_up_at = time.monotonic() + timeout_s
        if hand_over and self._status.role is Role.LEADER and len(self._status.members) > 1:
            try:
                self.transfer(None)
            except Exception as error:  # The node stops anyway.
                self._report(f"leadership was not handed over: {error or type(error).__name__}")
        self._stop.set()
        self._wake()
        if self._thread.is_alive():
            self._thread.join(max(0.0, give_up_at - time.monotonic()))

    # -- The raft thread

    def _run(self) -> None:
        try:
            self._parts = start_parts(
                self._settings, self._machine, stop=self._stop, report=self._report
            )
            self._wake = self._parts.wakeup.set
            engine = self._parts.engine
            self._parts.gate.before_wait = partial(self._before_wait, self._parts)
            engine.before_flush = lambda: self._hand_out(engine.take_outcomes())
            try:
                while not self._stop.is_set():
                    self._round(self._parts)
            finally:
                self._end(self._parts)
        except StartupStoppedError:
            return
        except BaseException as error:
            self._on_fatal(error)

    def _round(self, parts: Parts) -> None:
        engine = parts.engine
        self._take_requests(engine)
        engine.step(self._settings.timing.heartbeat_s)
        now = time.monotonic()
        if now >= self._timers_due_at:
            self._timers_due_at = now + _TIMERS_S
            parts.links.tick()
            parts.snapshots.tick()
        if now >= self._progress_due_at:
            self._progress_due_at = now + _PROGRESS_S
            parts.admission.note_progress()
        parts.install_fetched()
        parts.note_removal()
        self._hand_out(engine.take_outcomes())
        self._publish(parts, now)

    def _before_wait(self, parts: Parts) -> float:
        engine = parts.engine
        self._hand_out(engine.take_outcomes())
        if engine.awaits_disk:
            return 0.0 if self._take_readers(engine) else math.inf
        if engine.has_work() or self._inbox or self._commands or self._readers:
            return 0.0
        if not parts.links.is_settled:
            return self._settings.timing.poll_s
        return engine.rest_s()

    def _take_requests(self, engine: Engine) -> None:
        while self._inbox:
            self._inbox.popleft()(engine)
        if self._commands:
            commands = [self._commands.popleft() for _ in range(len(self._commands))]
            engine.propose_all(commands)
        self._take_readers(engine)

    def _take_readers(self, engine: Engine) -> bool:
        tickets = [self._readers.popleft() for _ in range(len(self._readers))]
        if tickets:
            engine.read(tickets)
        return bool(tickets)

    def _hand_out(self, outcomes: list[Outcome]) -> None:
        if not outcomes:
            return
        outside: list[Outcome] = []
        for outcome in outcomes:
            # Futures are this class's own tickets: membership changes and transfers.
            if not isinstance(outcome.ticket, Future):
                outside.append(outcome)
            elif outcome.error is not None:
                outcome.ticket.set_exception(outcome.error)
            else:
                outcome.ticket.set_result(outcome.result)
        if outside:
            self._deliver(outside)

    def _publish(self, parts: Parts, now: float) -> None:
        # Indexes move with every round. A status without other changes may wait a little.
        standing = parts.engine.standing()
        if standing == self._standing and now < self._published_at + self._settings.timing.status_s:
            return
        self._published_at, self._standing = now, standing
        if parts.engine.hears_leader():
            self._heard_at = now
        status = _status(parts)
        if status != self._status:
            self._status = status
            self._on_status(status)

    def _end(self, parts: Parts) -> None:
        """Answers all waiting requests, whatever ended the thread."""
        parts.close()
        parts.engine.mark_stopped()
        self._hand_out(parts.engine.take_outcomes())
        unread = [Outcome(ticket, error=NotLeaderError()) for _, ticket in self._commands]
        unread += [Outcome(ticket, error=NotLeaderError()) for ticket in self._readers]
        if unread:
            self._deliver(unread)

    def _require_parts(self) -> Parts:
        if self._parts is None:
            raise NotLeaderError
        return self._parts


def _unknown(settings: ClusterSettings) -> Status:
    return Status(
        name=settings.name,
        uuid="",
        cluster_id="",
        role=Role.JOINER,
        term=0,
        leader=None,
        ready=False,
        members=(),
        log_first_index=0,
        log_last_index=0,
        commit_index=0,
        applied_index=0,
    )


def _status(parts: Parts) -> Status:
    engine = parts.engine
    configuration, learners = engine.configuration(), engine.learners()
    known = [(member, True) for member in configuration.members]
    known += [(m, False) for m in learners.values() if configuration.get(m.name) is None]
    leader = engine.leader_name()
    return Status(
        name=engine.name,
        uuid=parts.identity.uuid,
        cluster_id=parts.identity.cluster_id,
        role=engine.role(),
        term=engine.term(),
        leader=None if leader is None else _find(leader, known),
        ready=engine.is_ready(),
        members=tuple(
            MemberStatus(
                member=member,
                voter=voter,
                connected=engine.is_connected(member.name),
                match_index=engine.match_index(member.name),
                has_room=engine.has_room(member.name),
                problem=parts.snapshots.problem(member.name),
                level=engine.level_of(member),
            )
            for member, voter in known
        ),
        log_first_index=engine.log.first_index,
        log_last_index=engine.log.last_index,
        commit_index=engine.commit_index(),
        applied_index=engine.applied_index(),
        level=configuration.level,
    )


def _find(name: str, known: list[tuple[Member, Any]]) -> Member | None:
    return next((member for member, _ in known if member.name == name), None)
