"""Verifies a member's data directory before any of its messages are accepted. No I/O.

A hello with a member's name may come from that member, from a copy of its data directory running
elsewhere, from an older copy at the right address, or from an impostor. A member is accepted if it
presents the same boot ID as last time. For a new boot ID, this node probes the member's registered
address to verify that the process there owns the ID, and rejects hellos until it has the result.
disk/incarnation.py then decides whether the data directory was rolled back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Protocol

import msgspec

from statehouse_cluster.disk.incarnation import BootHistory, LastSeen, detect_rollback, is_authentic
from statehouse_cluster.interfaces import Member
from statehouse_cluster.network.handshake import Code, Hello, HelloReply

PEERS_MAX: Final = 64
"""Number of data directories tracked. The least recently updated ones are evicted."""


class SendProbe(Protocol):
    """Probes the node at an address without blocking.

    `done` is called later, on the same thread, with the reply or an error message.
    """

    def __call__(
        self, address: str, hello: Hello, done: Callable[[HelloReply | str], None]
    ) -> None: ...


class RollbackDetector:
    """Tracks what this node last saw of each peer's data directory; `remember` persists it."""

    def __init__(
        self,
        seen: Iterable[LastSeen],
        send_probe: SendProbe,
        remember: Callable[[tuple[LastSeen, ...]], None],
    ) -> None:
        self._seen = {peer.uuid: peer for peer in seen}
        self._send_probe = send_probe
        self._persist = remember
        self._probing: set[tuple[str, str]] = set()
        """The member's UUID and the address of each probe in flight."""
        self._probe_results: dict[str, tuple[str, bool]] = {}
        """By UUID: a boot ID, and whether the process at the member's address owns it."""

    def check(
        self,
        hello: Hello,
        member: Member,
        me: Hello,
        acknowledged: tuple[int, int],
        reported: Iterable[Member] = (),
    ) -> tuple[Code, str]:
        """Return a rejection code and message, or ("", "") if `hello` comes from the member.

        `acknowledged` is the latest (term, index) that this node knows the member to have
        acknowledged. `reported` is the same member as other logs list it, perhaps elsewhere.
        """
        boot = hello.boots.current
        seen = self._seen.get(member.uuid) or LastSeen(member.uuid, 0, "")
        if not boot:
            return "unconfirmed", f"{member.name!r} presented no boot ID"
        if boot == seen.boot:
            return "", ""
        result = self._probe_results.get(member.uuid)
        if result != (boot, True):
            for registered in dict.fromkeys((member, *reported)):
                self._verify_boot_id(registered, boot, me)
            if result == (boot, False):
                return "two-processes", _two_processes_message(member)
            return "unconfirmed", _unconfirmed_message(member, hello)
        # Skip this for a directory that was never verified: a joining node accepts any member, so
        # the acknowledgement may be more recent than the boot that the hello describes.
        if seen.boot and acknowledged > (seen.term, seen.acknowledged):
            seen = _with_progress(seen, acknowledged)
        if reason := detect_rollback(hello.boots, seen):
            return "old-copy", _stale_copy_message(member.name, reason)
        del self._probe_results[member.uuid]
        self._store([_with_boots(seen, hello.boots)])
        return "", ""

    def report_last_seen(self, member: Member, me: Hello) -> None:
        """Send what this node last saw of a member to that member, which no longer knows us.

        A rolled-back node may have an outdated member list, and so never dial a node that can
        detect the rollback.
        """
        seen = self._seen.get(member.uuid)
        if seen is not None:
            request = msgspec.structs.replace(
                me, purpose="probe", target_name=member.name, boots=BootHistory(), seen=seen
            )
            self._send_probe(member.peer_address, request, lambda reply: None)

    def record_progress(self, acknowledged: dict[str, tuple[int, int]]) -> None:
        """Persist the members' acknowledged (term, index), given by UUID."""
        peers = [(self._seen.get(uuid), progress) for uuid, progress in acknowledged.items()]
        updated_peers = [
            _with_progress(seen, progress)
            for seen, progress in peers
            if seen is not None and progress > (seen.term, seen.acknowledged)
        ]
        if updated_peers:
            self._store(updated_peers)

    def _store(self, peers: Iterable[LastSeen]) -> None:
        for peer in peers:
            self._seen.pop(peer.uuid, None)
            self._seen[peer.uuid] = peer
        self._seen = dict(list(self._seen.items())[-PEERS_MAX:])
        self._persist(tuple(self._seen.values()))

    def _verify_boot_id(self, member: Member, boot: str, me: Hello) -> None:
        target = member.uuid, member.peer_address
        if target in self._probing:
            return
        self._probing.add(target)

        def done(reply: HelloReply | str) -> None:
            self._probing.discard(target)
            if isinstance(reply, HelloReply) and reply.ok:
                is_owner = reply.uuid == member.uuid and reply.owns_boot
                _, has_verified_owner = self._probe_results.get(member.uuid, ("", False))
                # An impostor that keeps sending hellos must not lock out the real member.
                if is_owner or not has_verified_owner:
                    self._probe_results[member.uuid] = (boot, is_owner)

        request = msgspec.structs.replace(
            me, purpose="probe", target_name=member.name, boots=BootHistory(), boot_to_verify=boot
        )
        self._send_probe(member.peer_address, request, done)


def check_own_rollback(me: Hello, seen: LastSeen) -> str:
    """Return an error message if a member's `seen` proves that this node was rolled back."""
    reason = detect_rollback(me.boots, seen) if is_authentic(me.boots, seen) else ""
    return _stale_copy_message(me.name, reason) if reason else ""


def _with_boots(seen: LastSeen, boots: BootHistory) -> LastSeen:
    first = boots.count - len(boots.ids) + 1
    return msgspec.structs.replace(
        seen, count=boots.count, boot=boots.current, first=first, first_boot=boots.ids[0]
    )


def _with_progress(seen: LastSeen, acknowledged: tuple[int, int]) -> LastSeen:
    term, index = acknowledged
    return msgspec.structs.replace(seen, term=term, acknowledged=index)


def _unconfirmed_message(member: Member, hello: Hello) -> str:
    text = f"{member.name!r} restarted; waiting to verify its boot ID at {member.peer_address}"
    if hello.peer_address in ("", member.peer_address):
        return text
    return f"{text}; if it has moved, run `statehousectl cluster update {hello.peer_address}`"


def _two_processes_message(member: Member) -> str:
    return (
        f"another process is running as {member.name!r} at its registered address "
        f"{member.peer_address}: two processes are using copies of one data directory; stop the "
        "one that listens elsewhere"
    )


def _stale_copy_message(name: str, reason: str) -> str:
    return (
        f"the data directory of {name!r} is an older copy: {reason}. Writes it acknowledged "
        f"may be missing; remove {name} from the cluster, empty its data directory, start "
        "it with --join and add it again"
    )
