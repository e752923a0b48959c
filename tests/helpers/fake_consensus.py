"""A single-node Consensus without a log, which applies proposals immediately.

It lets tests run the node and its services on a real state store. A test can revoke its leadership,
delay its responses, or drop them after applying, as a crashing leader would.
"""

from __future__ import annotations

import dataclasses
import socket

from statehouse_cluster.interfaces import (
    AddProgress,
    ClockOffset,
    Entry,
    Member,
    MembershipRejectedError,
    MemberStatus,
    NotLeaderError,
    Outcome,
    OutcomeUnknownError,
    Position,
    Role,
    Status,
)


def _reserve_address():
    """Return an address that refuses connections, and that no other program can take."""
    with socket.socket() as reservation:
        reservation.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reservation.getsockname()[1]}"
        reservation.detach()  # It stays bound until this process exits.
    return address


OTHER_ADDRESS = _reserve_address()
"""The client address of n2, which does not exist. Clients are redirected to it."""


class FakeConsensus:
    """Constructed by the node like the real Consensus; `last` is the most recent instance."""

    last: FakeConsensus

    def __init__(self, settings, machine, *, deliver, on_status, on_fatal, report):
        FakeConsensus.last = self
        self.machine = machine
        self.deliver = deliver
        self.on_status = on_status
        self.on_fatal = on_fatal
        self.index = machine.position().index
        self.drop_responses = 0
        self.reject_proposals = 0
        self.confirms_reads = True
        self.hold = False
        self.held: list[Outcome] = []
        self.stopped = False
        self.full = ()
        """The names of the members that are out of disk space."""
        self.clocks_ahead = {"n2": 0.0}
        self.transferred = []
        self.has_drained = None
        self.proposed = 0
        self.barriers = 0
        self.me = Member(settings.name, "uuid-1", "127.0.0.1:1", settings.client_address)
        self.other = Member("n2", "uuid-2", "127.0.0.1:2", OTHER_ADDRESS)
        self._members = ()
        self._status = Status(
            name=settings.name,
            uuid="uuid-1",
            log_first_index=1,
            log_last_index=self.index,
            commit_index=self.index,
            applied_index=self.index,
            level=settings.level,
        )

    # -- Called by the node

    def start(self):
        self.lead()

    def stop(self, *, transfer_leadership, timeout_s):
        self.stopped = True

    def status(self):
        return self._status

    def leader_silent_s(self):
        return 0.0

    def running_modules(self):
        return []

    def stalled_s(self):
        return 0.0

    def clock_offsets(self):
        return {name: ClockOffset(ahead_s, ahead_s) for name, ahead_s in self.clocks_ahead.items()}

    def _propose(self, command, waiter):
        self.proposed += 1
        if not self._status.ready or self.reject_proposals:
            self.reject_proposals = max(0, self.reject_proposals - 1)
            self._complete(Outcome(waiter, error=NotLeaderError()))
            return
        self.index += 1
        payload = self.machine.build_payload([command], self._status.level)
        entry = Entry(self.index, 1, payload)
        ((result,),) = self.machine.apply([entry], Position(self.index, 1), None)
        if self.drop_responses:
            self.drop_responses -= 1
            self._complete(Outcome(waiter, error=OutcomeUnknownError()))
        else:
            self._complete(Outcome(waiter, result=result))

    def propose_all(self, proposals):
        for command, waiter in proposals:
            self._propose(command, waiter)

    def barrier(self, waiter):
        self.barriers += 1
        if self._status.ready and self.confirms_reads:
            self._complete(Outcome(waiter, result=self.index))
        else:
            self._complete(Outcome(waiter, error=NotLeaderError()))
        return self._status.ready

    def add_member(self, peer_address, progress):
        if peer_address.endswith(":9"):
            raise MembershipRejectedError(f"no node responds at {peer_address}")
        for phase in ("preparing", "snapshot", "catching up", "voting"):
            progress(AddProgress(phase, 1, 2, 3, self.other))
        return self.other

    def remove_member(self, name):
        if name != self.other.name:
            raise MembershipRejectedError(f"{name} is not a member")

    def transfer(self, name, *, drain):
        self.transferred.append(name)
        self.has_drained = drain
        self.follow(self.other)
        return self.other

    def erase_log(self, index):
        self._status = dataclasses.replace(self._status, log_first_index=index + 1)

    # -- Called by tests

    def lead(self):
        self.set_status(cluster_id="c1", role=Role.LEADER, term=1, leader=self.me, ready=True)

    def follow(self, leader):
        self.set_status(cluster_id="c1", role=Role.FOLLOWER, term=2, leader=leader, ready=False)

    def be_the_only_member(self):
        """Otherwise a node that finds corrupt data hands over to n2, which does not exist."""
        self._members = (self.me,)
        self.set_status()

    def set_full_disks(self, *names):
        """Report these members, and no others, as out of disk space."""
        self.full = names
        self.set_status()

    def set_status(self, **changes):
        members = tuple(
            MemberStatus(member, True, True, 0, has_disk_space=member.name not in self.full)
            for member in self._members or (self.me, self.other)
        )
        self._status = dataclasses.replace(self._status, members=members, **changes)
        self.on_status(self._status)

    def release(self):
        self.hold = False
        held, self.held = self.held, []
        self.deliver(held)

    def _complete(self, outcome):
        if self.hold:
            self.held.append(outcome)
        else:
            self.deliver([outcome])
