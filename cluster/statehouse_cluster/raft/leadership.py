"""Serves a leader's callers: commands, linearizable reads, membership changes, handing over.

A layer of the adapter. It does not know what commands mean or where they come from.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from statehouse_cluster.interfaces import (
    Entry,
    MembershipBusyError,
    MembershipRejectedError,
    NotLeaderError,
    Outcome,
    OutcomeUnknownError,
    OverloadedError,
    Position,
    Ticket,
)
from statehouse_cluster.raft import configuration
from statehouse_cluster.raft.configuration import Change
from statehouse_cluster.raft.log import APPLICATION, MEMBERSHIP, SafetyViolation
from statehouse_cluster.raft.replication import Replication
from statehouse_cluster.raft.state import FOLLOWER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from statehouse_cluster.interfaces import Member


_Proposal = tuple[bytes, Ticket]
"""A command and the ticket for its outcome."""


class _Pending(NamedTuple):
    term: int
    tickets: list[Ticket]
    size_bytes: int


class _ChangeRequest(NamedTuple):
    change: Change
    member: Member
    ticket: Ticket


class _Transfer(NamedTuple):
    target: str
    ticket: Ticket
    give_up_at: float


class Leadership(Replication):
    """Takes requests and returns their outcomes."""

    def __init__(self, **parts: Any) -> None:
        self._proposals: deque[_Proposal] = deque()
        self._change: _ChangeRequest | None = None
        self._pending: dict[int, _Pending] = {}
        self._pending_tickets = 0
        self._pending_bytes = 0
        self._outcomes: list[Outcome] = []
        self._transfer: _Transfer | None = None
        self.before_flush: Callable[[], None] = lambda: None
        """Called before a leader waits for its disk; may take outcomes."""
        super().__init__(**parts)

    # -- Requests

    def propose_all(self, proposals: list[_Proposal]) -> None:
        """Queues commands; the outcome of each is a result of machine.apply, or an error."""
        room = 0
        refusal: type[Exception] = NotLeaderError
        if self.is_leader():
            waiting = len(self._proposals) + self._pending_tickets
            room, refusal = max(0, self._bounds.queue_commands_max - waiting), OverloadedError
        self._proposals.extend(proposals[:room])
        for _, ticket in proposals[room:]:
            self._fail(ticket, refusal())

    def read(self, tickets: list[Ticket]) -> None:
        """Queues linearizable reads; the outcome is the applied index at which to serve them."""
        if self.is_leader():
            self._reads.arrive(tickets)
        else:
            for ticket in tickets:
                self._fail(ticket, NotLeaderError())

    def change(self, change: Change, member: Member, ticket: Ticket) -> None:
        """Queues a membership change; its outcome is None once it is committed and applied."""
        if not self.is_leader():
            self._fail(ticket, NotLeaderError())
        elif self._change is not None:
            self._fail(ticket, MembershipBusyError("another membership change is under way"))
        else:
            self._change = _ChangeRequest(change, member, ticket)

    def transfer(self, target: str | None, ticket: Ticket) -> None:
        """Hands leadership over; the outcome is the name of the new leader."""
        if not self.is_leader():
            return self._fail(ticket, NotLeaderError())
        if self._transfer is not None:
            return self._fail(ticket, MembershipBusyError("a leadership transfer is under way"))
        others = self._configuration.names - {self.name}
        able = {name for name in others if self.is_connected(name)}
        if target is not None and target not in able:
            why = (
                f"{target} is not connected to {self.name}; nothing was transferred: try again"
                if target in others
                else f"{target} is none of the other members; nothing was transferred"
            )
            return self._fail(ticket, MembershipRejectedError(why))
        if not able:
            why = "no other member is connected" if others else f"{self.name} is the only member"
            return self._fail(ticket, MembershipRejectedError(f"{why}; nothing was transferred"))
        chosen = target or max(sorted(able), key=self.match_index)
        self._transfer = _Transfer(chosen, ticket, self._now() + self._timing.transfer_s)
        return None

    def add_learner(self, member: Member) -> None:
        """Starts replicating to a node that does not vote; leader only."""
        node = self._node(member.name)
        self._learners[member.name] = member
        self._guests.pop(member.name, None)
        self._SyncObj__readonlyNodes.add(node)
        self._SyncObj__raftNextIndex[node] = self.log.last_index + 1
        self._SyncObj__raftMatchIndex[node] = 0
        self._SyncObj__lastResponseTime[node] = self._now()
        self._links.dial(member.name, member.peer_address, member.uuid)

    def drop_learner(self, name: str) -> None:
        """Stops replicating to a node, unless it has become a member."""
        if self._learners.pop(name, None) is None:
            return
        node = self._node(name)
        self._SyncObj__readonlyNodes.discard(node)
        if name not in self._configuration.names:
            self._SyncObj__raftNextIndex.pop(node, None)
            self._SyncObj__raftMatchIndex.pop(node, None)
            self._forget_link(name)

    def take_outcomes(self) -> list[Outcome]:
        ended, self._outcomes = self._outcomes, []
        return ended

    def has_work(self) -> bool:
        """Whether the next round must not wait for events."""
        if self.commit_index() > self.applied_index():
            return True
        if not self.is_leader():
            return False
        # A lone voter gets no answers: it commits in its next round what it has synced.
        alone = not self._SyncObj__otherNodes and self.log.last_index > self.commit_index()
        return alone or (bool(self._proposals) and self._may_append())

    def _fail(self, ticket: Ticket, error: Exception) -> None:
        self._outcomes.append(Outcome(ticket, error=error))

    def _abandon(self) -> None:
        """Fails every request that only a leader can finish."""
        for pending in self._pending.values():
            for ticket in pending.tickets:
                self._fail(ticket, OutcomeUnknownError())
        self._pending, self._pending_tickets, self._pending_bytes = {}, 0, 0
        unsent = [ticket for _, ticket in self._proposals]
        self._proposals.clear()
        for ticket in (*unsent, *self._reads.drain()):
            self._fail(ticket, NotLeaderError())
        if self._change is not None:
            self._fail(self._change.ticket, NotLeaderError())
            self._change = None
        if self._transfer is not None:
            self._end_transfer(self._transfer.target)
        for name in list(self._learners):
            self.drop_learner(name)

    # -- Proposing

    def _may_append(self) -> bool:
        in_flight = self.log.last_index - self.commit_index()
        return (
            in_flight < self._bounds.entries_in_flight_max
            and self._pending_bytes < self._bounds.bytes_in_flight_max
            and self._transfer is None
        )

    def _checkCommandsToApply(self) -> None:
        if not self.is_leader():
            return
        before = self.log.last_index
        self._append_change()
        if self._configuration.level < self._level:
            self._raise_level()
        while self._proposals and self._may_append():
            self._append_group()
        if self.log.last_index > before:
            # Followers write at the same time. Nothing is committed before this node's own flush.
            self._SyncObj__sendAppendEntries()
            # Outcomes need not wait for the flush of later entries.
            self.before_flush()
            self.log.flush()
        # Now, for the library goes on to wait for events.
        self._serve_reads()

    def _append_group(self) -> None:
        commands: list[bytes] = []
        tickets: list[Ticket] = []
        size = 0
        while self._proposals and len(commands) < self._bounds.group_commands_max:
            size += len(self._proposals[0][0])
            if commands and size > self._bounds.group_bytes_max:
                break
            command, ticket = self._proposals.popleft()
            commands.append(command)
            tickets.append(ticket)
        payload = self.machine.group(commands, self._configuration.level)
        self._append(APPLICATION + payload, tickets)

    def _append(self, payload: bytes, tickets: list[Ticket]) -> None:
        index = self.log.last_index + 1
        self.log.add(payload, index, self.term())
        self._pending[index] = _Pending(self.term(), tickets, len(payload))
        self._pending_tickets += len(tickets)
        self._pending_bytes += len(payload)

    # -- Membership

    def _append_change(self) -> None:
        request, self._change = self._change, None
        if request is None:
            return
        if not self._change_is_free():
            self._fail(
                request.ticket,
                MembershipBusyError("an earlier membership change is not committed yet; try again"),
            )
            return
        reached = [n for n in self._known_names() if self.is_connected(n)]
        why = configuration.refusal(
            self._configuration, request.change, request.member, self.name, reached
        )
        if why:
            self._fail(request.ticket, MembershipRejectedError(why))
            return
        known = self._configuration.get(request.member.name)
        member = known if request.change is Change.REMOVE and known else request.member
        self._count_change(request.change, member.name)
        payload = configuration.encode_change(request.change, member)
        self._append(MEMBERSHIP + payload, [request.ticket])
        self._refresh_configuration()

    def _raise_level(self) -> None:
        """Raises the feature level to the highest that all members and learners know."""
        members = [*self._configuration.members, *self._learners.values()]
        level = min(map(self.level_of, members))
        if level > self._configuration.level and self._change_is_free():
            payload = configuration.encode_change(Change.RAISE, level)
            self._append(MEMBERSHIP + payload, [])
            self._refresh_configuration()

    def _change_is_free(self) -> bool:
        """One change at a time, and only by a leader that has committed in its own term."""
        return self.is_ready() and not self.log.changes_above(self.applied_index())

    def _count_change(self, change: Change, name: str) -> None:
        """Has the library count the new voters at once; a learner keeps its progress."""
        node = self._node(name)
        learned = self._learners.pop(name, None) is not None
        known = self._SyncObj__raftNextIndex.get(node), self._SyncObj__raftMatchIndex.get(node)
        self._SyncObj__readonlyNodes.discard(node)
        self._SyncObj__doChangeCluster((change.value, name))
        if learned and change is Change.ADD:
            self._SyncObj__raftNextIndex[node], self._SyncObj__raftMatchIndex[node] = known

    def _SyncObj__changeCluster(self, request: object) -> bool:
        raise SafetyViolation("membership changes come through the adapter only")

    # -- Applying

    def _SyncObj__applyLogEntries(self) -> bool:
        commit, applied = self.commit_index(), self.applied_index()
        if commit <= applied:
            return False
        if commit > self.log.last_index or applied < self.log.first_index:
            raise SafetyViolation(
                f"entries {applied + 1} to {commit} are committed, but the log holds "
                f"{self.log.first_index} to {self.log.last_index}"
            )
        # An apply ends at a membership entry: a crash may keep only its first writes, and the
        # configuration is in the last. A restart would skip an entry below the stored position.
        through = min(commit, self.log.next_change(applied))
        count = min(through - applied, self._bounds.apply_entries_max)
        entries = self._SyncObj__getEntries(applied + 1, count, self._bounds.apply_bytes_max)
        application = [
            Entry(e.index, e.term, e.payload[1:]) for e in entries if e.payload[:1] == APPLICATION
        ]
        changes = [e.payload[1:] for e in entries if e.payload[:1] == MEMBERSHIP]
        base = configuration.fold(self._base, changes)
        first_time = not self.machine.configuration()
        blob = configuration.encode_configuration(base) if changes or first_time else None
        last = Position(entries[-1].index, entries[-1].term)
        results = self.machine.apply(application, last, blob)
        self._SyncObj__raftLastApplied = last.index
        self._base = base
        self._settle(entries, dict(zip((e.index for e in application), results, strict=True)))
        if changes:
            self._after_changes(changes)
        if self.is_leader():
            self._announce_commit_soon()
        return False

    def _announce_commit_soon(self) -> None:
        """Tells followers of a commit with the next append, or with an early heartbeat.

        A message for it alone would double the rounds of every node for each lone commit.
        """
        due = self._now() + self._timing.commit_notice_s
        self._SyncObj__newAppendEntriesTime = min(self._SyncObj__newAppendEntriesTime, due)

    def _settle(self, entries: Iterable[Any], results: dict[int, Any]) -> None:
        for entry in entries:
            pending = self._pending.pop(entry.index, None)
            if pending is None:
                continue
            self._pending_tickets -= len(pending.tickets)
            self._pending_bytes -= pending.size_bytes
            if pending.term != entry.term:
                # Another leader's entry took the place: ours is in no log that counts.
                for ticket in pending.tickets:
                    self._fail(ticket, NotLeaderError())
                continue
            answers = results.get(entry.index, [None] * len(pending.tickets))
            self._outcomes.extend(
                Outcome(ticket, answer)
                for ticket, answer in zip(pending.tickets, answers, strict=True)
            )

    def _after_changes(self, changes: list[bytes]) -> None:
        """Drops the links of removed members. They learn of it when they dial again."""
        for payload in changes:
            change, subject = configuration.decode_change(payload)
            if isinstance(subject, int):
                continue
            if change is Change.REMOVE and subject.name != self.name:
                self._forget_link(subject.name)
        self._refresh_configuration()
        if self.uuid in self._base.removed:
            self.mark_removed()

    def mark_stopped(self) -> None:
        """Fails all requests: no round follows."""
        self._abandon()

    def mark_removed(self) -> None:
        """Ends this node's part in the cluster: it neither votes, campaigns nor serves."""
        if self.removed:
            return
        self.removed = True
        self._abandon()
        self._SyncObj__setState(FOLLOWER)
        self._SyncObj__raftLeader = None
        for name in self._known_names() | self.guests():
            if name != self.name:
                self._forget_link(name)

    # -- Reading and handing over

    def _serve_reads(self) -> None:
        if not self._reads or not self.is_leader():
            return
        if self.is_ready() and self._reads.start_round(self.commit_index()):
            self._SyncObj__sendAppendEntries()
        others = [node.id for node in self._SyncObj__otherNodes]
        applied = self.applied_index()
        self._outcomes.extend(
            Outcome(ticket, applied) for ticket in self._reads.served(others, applied)
        )

    def _push_transfer(self) -> None:
        transfer = self._transfer
        if transfer is None:
            return
        if not self.is_leader():
            self._end_transfer(transfer.target)
        elif self._now() > transfer.give_up_at:
            self._transfer = None
            why = f"{transfer.target} did not take over in {self._timing.transfer_s} s; try again"
            self._fail(transfer.ticket, MembershipRejectedError(why))
        elif self.match_index(transfer.target) == self.log.last_index:
            self._send(transfer.target, {"type": "x_timeout_now", "term": self.term()})

    def _end_transfer(self, target: str) -> None:
        if self._transfer is not None:
            self._outcomes.append(Outcome(self._transfer.ticket, target))
            self._transfer = None
