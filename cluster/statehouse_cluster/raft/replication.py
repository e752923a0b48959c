"""Sends entries and snapshot offers to followers, and places what a leader sends.

A layer of the adapter. A follower verifies before it appends, truncates only what conflicts and
acknowledges only what it verified and synced. A leader counts only answers of its own term. It does
not know clients' requests.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_cluster.interfaces import Offer, Position, SnapshotRejectedError
from statehouse_cluster.network.wire import WireError
from statehouse_cluster.raft import rules
from statehouse_cluster.raft.elections import Elections
from statehouse_cluster.raft.log import SafetyViolation, malformed

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import Any, Final

    from pysyncobj.node import Node

    from statehouse_cluster.raft.transport import Message


_SILENCE_S: Final = 10.0
"""After this, the log is kept no longer for a silent follower, and its clock is unknown."""
_STALLED_S: Final = 60.0
"""A follower that made no progress for this long no longer delays `forget_log`."""
_CUT_INTERVAL_S: Final = 0.1
"""How often a node tries to cut a long log that followers still needed."""
_MEASURE_INTERVAL_S: Final = 1.0
"""How often a node measures the free space of its disk."""


class Replication(Elections):
    """The library's append_entries, with checks on both sides."""

    def __init__(self, **parts: Any) -> None:
        self._echo = 0
        self._ack_override: int | None = None
        self._without_room: set[str] = set()
        """The followers that said so with their last answer."""
        self._measured_at = float("-inf")
        self._has_room = True
        self._clocks: dict[str, tuple[float, int]] = {}
        """When each follower last answered, and the time by its wall clock."""
        self._advanced_at: dict[str, float] = {}
        """When the match index of each follower last rose."""
        super().__init__(**parts)
        self._cut_again_at = float("-inf")
        self._forgotten_index = -1
        """No entry up to here may stay on the disk."""
        self._outdated_index = 0
        """Nor may a snapshot from before this entry; 0 once there is none."""

    # -- Sending

    def _SyncObj__sendAppendEntries(self) -> None:
        """Sends entries to followers with room for them, and a snapshot to those that need one."""
        listening = self._SyncObj__connectedNodes
        base = self.log.first_index
        following = self._SyncObj__otherNodes | self._SyncObj__readonlyNodes
        behind = {n for n in following if self._SyncObj__raftNextIndex.get(n, 0) <= base}
        full = {n for n in following if self._links.is_full(n.id)}
        self._SyncObj__connectedNodes = listening - behind - full
        try:
            super()._SyncObj__sendAppendEntries()
        finally:
            self._SyncObj__connectedNodes = listening
        for node in sorted(behind & listening - full, key=lambda n: str(n.id)):
            offer = self._snapshots.offer_for(node.id, base)
            if offer is not None:
                self._send(node.id, _offer_message(offer, self.term()))

    def _on_unsent(self, node: Node, message: Message) -> None:
        """Sends it again later: the library goes on as if everything were sent."""
        if message["type"] == "append_entries":
            self._SyncObj__raftNextIndex[node] = message["prevLogIdx"] + 1
            # This set is for one pass only. Without the node in it, the library ends its loop.
            self._SyncObj__connectedNodes.discard(node)

    def _SyncObj__sendNextNodeIdx(
        self,
        node: Node,
        reset: bool = False,
        nextNodeIdx: int | None = None,
        success: bool = False,
    ) -> None:
        if self._ack_override is not None:
            nextNodeIdx, reset, success = self._ack_override, False, True
        next_index = self.log.last_index + 1 if nextNodeIdx is None else nextNodeIdx
        if reset and not success:
            next_index = rules.conflict_hint(self.log, next_index, self.commit_index())
        self._transport.send(node, self._answer(next_index, reset, success, self._echo))

    def _answer(self, next_index: int, reset: bool, success: bool, round_number: int) -> Message:
        return {
            "type": "next_node_idx",
            "next_node_idx": next_index,
            "reset": reset,
            "success": success,
            "x_round": round_number,
            "x_has_room": self.has_room(self.name),
            "x_clock_us": max(self.machine.now_us(), 0),
        }

    def _echo_early(self, leader: str, round_number: int) -> None:
        """Answers a leader whose message is held, so that it keeps leading and serving reads.

        The answer acknowledges no entry.
        """
        answer = self._answer(self.log.last_index + 1, False, False, round_number)
        self._links.send(leader, self._stamp(answer))

    def clocks_ahead_s(self) -> dict[str, float]:
        """How far the wall clocks of followers are ahead of this one's, even if it has just jumped.

        Any thread may ask. No rule of Raft depends on it. Followers silent for long are left out.
        """
        own_us, now_s = self.machine.now_us(), self._now()
        return {
            name: (clock_us - own_us) / 1e6 + now_s - answered_s
            for name, (answered_s, clock_us) in self._clocks.copy().items()
            if now_s - answered_s < _SILENCE_S
        }

    def has_room(self, name: str) -> bool:
        """Whether a member's disk has more free than the reserve, as far as this node knows."""
        if name != self.name:
            return name not in self._without_room
        if self._now() >= self._measured_at + _MEASURE_INTERVAL_S:
            self._measured_at = self._now()
            self._has_room = self.log.journal.free_bytes() >= self._bounds.disk_reserve_bytes
        return self._has_room

    # -- Receiving

    def _on_answer(self, node: Node, message: Message) -> None:
        known = node in self._SyncObj__raftMatchIndex and self.may_decide(node)
        if not rules.ack_counts(message["x_term"], self.term(), self.is_leader(), known):
            return
        if message["x_round"] > self._reads.round:
            raise WireError(f"{node.id} answers round {message['x_round']}, which was never asked")
        if message["success"] and message["next_node_idx"] - 1 > self.log.last_index:
            raise WireError(
                f"{node.id} acknowledged entry {message['next_node_idx'] - 1}, but the log ends at "
                f"{self.log.last_index}"
            )
        self._clocks[node.id] = self._now(), message["x_clock_us"]
        if message["x_has_room"]:
            self._without_room.discard(node.id)
        else:
            self._without_room.add(node.id)
        answer = dict(message)
        if not answer["success"]:
            matched = self._SyncObj__raftMatchIndex[node]
            hint = rules.clamp_reset(answer["next_node_idx"], matched, self.log.last_index)
            answer["next_node_idx"] = hint
            # Only backwards: a late reset must not skip what was sent since.
            answer["reset"] = answer["reset"] and hint < self._SyncObj__raftNextIndex[node]
            if answer["reset"]:
                self._SyncObj__newAppendEntriesTime = 0.0
        self._count_echo(node, message)
        reached = self._SyncObj__raftNextIndex[node]
        matched_before = self.match_index(node.id)
        self._pass_on(node, answer)
        if self.match_index(node.id) > matched_before:
            self._advanced_at[node.id] = self._now()
        if answer["success"]:
            # The library goes back to the acknowledged entry, and so sends everything under way
            # again with each answer. A reset tells when something was lost.
            self._SyncObj__raftNextIndex[node] = max(reached, answer["next_node_idx"])

    def _count_echo(self, node: Node, message: Message) -> None:
        if node in self._SyncObj__otherNodes and message["x_round"] <= self._reads.round:
            self._reads.echo(node.id, message["x_round"])

    def _on_append(self, node: Node, message: Message) -> None:
        self._hear_leader()
        self._echo = message["x_round"]
        try:
            self._place(node, message)
        finally:
            self._echo, self._ack_override = 0, None
        # A node that waits to be added cannot tell who calls it.
        if self.is_member():
            # A leader's own log is durable up to what it calls committed.
            led = message["term"], message["commit_index"]
            self._led[node.id] = max(led, self._led.get(node.id, led))

    def _follow(self, node: Node, term: int) -> None:
        """Has the library adopt term, leader and deadline; log and commit index stay."""
        adopt = {"type": "append_entries", "term": term, "commit_index": 0}
        self._pass_on(node, {**adopt, "serialized": None})

    def _place(self, node: Node, message: Message) -> None:
        previous, entries = message["prevLogIdx"], message["entries"]
        placed = rules.place_append(self.log, previous, message["prevLogTerm"], entries)
        if placed.verified is None:
            if previous is not None and self.log.first_index <= previous <= self._committed_floor():
                raise WireError(f"{node.id} contradicts committed entry {previous}")
            self._pass_on(node, {**message, "entries": []})
            return
        fresh = entries[placed.keep_from :]
        proven = fresh[-1][1] if fresh else placed.verified
        commit = rules.cap_commit(message["commit_index"], proven)
        if fresh:
            self._check_fresh(node, fresh)
            start = placed.verified
        else:
            # Nothing is new. The library gets a message that cannot truncate; the answer
            # acknowledges what was verified.
            start = self.log.last_index
            self._ack_override = placed.verified + 1
        term = self.log.term_at(start)
        place = {"prevLogIdx": start, "prevLogTerm": term, "commit_index": commit}
        self._pass_on(node, {**message, **place, "entries": fresh})

    def _check_fresh(self, node: Node, entries: Sequence[tuple[bytes, int, int]]) -> None:
        """Raises WireError for entries that no honest leader appends here."""
        if not self._base.members:
            raise WireError(
                f"{node.id} sends entries to a node that knows no members: a snapshot comes first"
            )
        if entries[0][1] <= self._committed_floor():
            raise WireError(f"{node.id} contradicts committed entry {entries[0][1]}")
        if entries[0][2] < self.log.term_at(entries[0][1] - 1):
            raise WireError(f"the terms go down at entry {entries[0][1]} of {node.id}")
        for payload, index, _ in entries:
            if why := malformed(payload, self._level):
                raise WireError(f"entry {index} of {node.id} {why}")

    def _on_snapshot_offer(self, node: Node, message: Message) -> None:
        self._follow(node, message["term"])
        self._hear_leader()
        self._echo = message["x_round"]
        position = Position(message["snap_index"], message["snap_term"])
        try:
            if position.index <= self.applied_index():
                self._ack_override = position.index + 1
            else:
                self._snapshots.offered(node.id, Offer(message["snapshot_id"], position))
            self._SyncObj__sendNextNodeIdx(node)
        finally:
            self._echo, self._ack_override = 0, None

    # -- Snapshots

    def install(self, directory: Path, position: Position) -> bool:
        """Replaces the state by a fetched snapshot; False if it is unsound or not ahead of it."""
        if position.index <= self.applied_index():
            return False
        try:
            self.machine.install(directory)
        except SnapshotRejectedError as error:
            self._snapshots.refuse(str(error))
            return False
        # After a crash here the log lags behind the state machine; the next start resets it.
        if self.log.holds(*position):
            self.log.cut_to(position.index)
        else:
            self.log.reset(*position)
        self._SyncObj__raftLastApplied = position.index
        self._SyncObj__raftCommitIndex = max(self.commit_index(), position.index)
        self._base = self._stored_configuration()
        others = self._base_with_log().names - {self.name}
        self._SyncObj__updateClusterConfiguration([self._node(other) for other in sorted(others)])
        self._refresh_configuration()
        return True

    def _SyncObj__tryLogCompaction(self) -> None:
        """Cuts the journal, but never past what is durable in the state machine.

        Entries that a follower needs stay until the journal takes too much of the disk. Without
        them it would fetch the whole state again, and under steady writes for ever.
        """
        journal, now = self.log.journal, self._now()
        self._drop_outdated_snapshot()
        if journal.first_index <= self._forgotten_index:
            self._cut_forgotten()
            return
        limit = self._bounds.journal_bytes_retained_max
        if now < self._cut_again_at or journal.bytes_retained <= limit:
            return
        self._cut_again_at = now + _CUT_INTERVAL_S
        target = min(self.applied_index(), journal.index_within(limit // 2))
        if journal.bytes_retained <= max(limit, self._held_bytes_max()):
            target = min([target, *self._needed().values()])
            if (pinned := self._snapshots.pinned_index()) is not None:
                target = min(target, pinned)
        self._cut_log(target)

    def _held_bytes_max(self) -> int:
        """How large the journal may grow for followers; not positive if the disk is short."""
        room = self.log.journal.free_bytes() - self._bounds.disk_reserve_bytes
        # A follower that fetches a large state needs all entries written meanwhile.
        needed_max = max(self._bounds.journal_bytes_held_max, self._snapshots.pinned_bytes())
        return min(needed_max, room // 4)

    def _cut_forgotten(self) -> None:
        """Cuts the log behind what is to be forgotten, unless a progressing follower needs it."""
        log, applied = self.log, self.applied_index()
        if not self.is_leader() and self._forgotten_index < applied == log.last_index:
            # The last segment cannot be cut, and the next entry may take long to come.
            self.machine.sync()
            log.reset(applied, log.term_at(applied))
            return
        since = self._now() - _STALLED_S
        needed = [
            index
            for name, index in self._needed().items()
            if self._advanced_at.get(name, since) > since
        ]
        if (index := self._transferring_index()) is not None:
            needed.append(index)
        if needed and log.journal.bytes_retained <= self._held_bytes_max():
            applied = min(applied, *needed)
        self._cut_log(applied)

    def _cut_log(self, index: int) -> None:
        if self.log.journal.can_cut_to(index):
            self.log.journal.run_long(self.machine.sync)
            self.log.cut_to(index)

    def forget_log(self, index: int) -> None:
        """Removes all entries up to `index` from the disk as soon as possible, and all snapshots.

        Files that the state machine has cleared may live on in a snapshot of any index. A follower
        that needs either delays this while it makes progress: otherwise frequent calls would never
        let it catch up. One that has stalled fetches the state anew.
        """
        self._forgotten_index = max(self._forgotten_index, index)
        self._outdated_index = self.applied_index() + 1
        self.log.journal.begin_segment()

    def _drop_outdated_snapshot(self) -> None:
        if self._outdated_index and self._transferring_index() is None:
            self._snapshots.drop_older(self._outdated_index)
            self._outdated_index = 0

    def _transferring_index(self) -> int | None:
        """The index of the snapshot, while a follower that lacks it makes progress with it."""
        index = self._snapshots.pinned_index()
        if index is None or not self.is_leader():
            return None
        receivers = self._snapshots.receivers_since(self._now() - _STALLED_S)
        return index if any(self.match_index(name) < index for name in receivers) else None

    def _needed(self) -> dict[str, int]:
        """The index from which each responsive follower needs the log."""
        if not self.is_leader():
            return {}
        answered_since = self._now() - _SILENCE_S
        return {
            # 0: it has not answered this leader yet.
            node.id: self.match_index(node.id) or self.log.first_index
            for node, next_index in self._SyncObj__raftNextIndex.items()
            if self._SyncObj__lastResponseTime.get(node, 0.0) > answered_since
            and self.is_connected(node.id)
            and next_index > self.log.first_index
        }

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise SafetyViolation("the library must not load a dump; snapshots are ours")


def _offer_message(offer: Offer, term: int) -> Message:
    return {
        "type": "x_snap_offer",
        "term": term,
        "snapshot_id": offer.snapshot_id,
        "snap_index": offer.position.index,
        "snap_term": offer.position.term,
    }
