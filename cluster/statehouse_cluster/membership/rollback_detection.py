"""Recognises members: no message counts before the receiver knows the sender's disk; pure.

A hello in the name of a member may come from that member, from a copy of its data directory that
runs elsewhere, from an older copy at the right place, or from a stranger. A member's disk is
recognised by the boot id it showed last. For another boot id this node asks at the member's own
address whether it is in use there, refuses meanwhile, and takes the next hello: only the process
that answers at the address counts. Then disk/boots.py says whether the disk is an older copy.

It must not know sockets, time or Raft; `inquire` asks, `remember` stores.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

import msgspec

from statehouse_cluster.disk.incarnation import Boots, LastSeen, forgotten, is_proven
from statehouse_cluster.network.handshake import HelloReply

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Final

    from statehouse_cluster.interfaces import Member
    from statehouse_cluster.network.handshake import Code, Hello


DISKS_MAX: Final = 64
"""Disks that are remembered, those of members seen latest."""


class Inquire(Protocol):
    """Asks the node at an address who it is, without blocking.

    `done` gets the reply, or why there is none, later and on the same thread.
    """

    def __call__(
        self, address: str, hello: Hello, done: Callable[[HelloReply | str], None]
    ) -> None: ...


class RollbackDetector:
    """What one node remembers of the others' disks."""

    def __init__(
        self,
        seen: Iterable[LastSeen],
        inquire: Inquire,
        remember: Callable[[tuple[LastSeen, ...]], None],
    ) -> None:
        self._seen = {disk.uuid: disk for disk in seen}
        self._inquire = inquire
        self._remember = remember
        self._asking: set[str] = set()
        """The uuids of members that are being asked."""
        self._answers: dict[str, tuple[str, bool]] = {}
        """By uuid: a boot id, and whether it is in use at the member's address."""

    def check(
        self, hello: Hello, member: Member, me: Hello, acknowledged: tuple[int, int]
    ) -> tuple[Code, str]:
        """Why `hello` is not accepted as the member's, as a code and in words; ("", "") if it is.

        `acknowledged` is the term and index that the member has acknowledged to this node, as far
        as it knows.
        """
        boot = hello.boots.current
        seen = self._seen.get(member.uuid) or LastSeen(member.uuid, 0, "")
        if not boot:
            return "unconfirmed", f"{member.name!r} shows no start of its disk"
        if boot == seen.boot:
            return "", ""
        answer = self._answers.get(member.uuid)
        if answer != (boot, True):
            self._ask(member, boot, me)
            if answer == (boot, False):
                return "two-processes", _two_processes(member)
            return "unconfirmed", (
                f"{member.name!r} has started anew, and did not confirm it at its address "
                f"{member.peer_address} yet"
            )
        # A disk that was never recognised may have acknowledged it since the start that it shows:
        # while this node waited to be added, any member might call it.
        if seen.boot and acknowledged > (seen.term, seen.acknowledged):
            seen = _with_progress(seen, acknowledged)
        if why := forgotten(hello.boots, seen):
            return "old-copy", _old_copy(member.name, why)
        del self._answers[member.uuid]
        self._store([_with_boots(seen, hello.boots)])
        return "", ""

    def remind(self, member: Member, me: Hello) -> None:
        """Tells a member that knows this node no more what is remembered of its disk.

        An older copy may have fewer members, and so would ask none that can refuse it.
        """
        seen = self._seen.get(member.uuid)
        if seen is not None:
            question = msgspec.structs.replace(
                me, purpose="probe", target_name=member.name, boots=Boots(), seen=seen
            )
            self._inquire(member.peer_address, question, lambda reply: None)

    def note_progress(self, acknowledged: dict[str, tuple[int, int]]) -> None:
        """Remembers for good how far members have acknowledged: term and index by uuid."""
        known = [(self._seen.get(uuid), progress) for uuid, progress in acknowledged.items()]
        moved = [
            _with_progress(seen, progress)
            for seen, progress in known
            if seen is not None and progress > (seen.term, seen.acknowledged)
        ]
        if moved:
            self._store(moved)

    def _store(self, disks: Iterable[LastSeen]) -> None:
        for disk in disks:
            self._seen.pop(disk.uuid, None)
            self._seen[disk.uuid] = disk
        self._seen = dict(list(self._seen.items())[-DISKS_MAX:])
        self._remember(tuple(self._seen.values()))

    def _ask(self, member: Member, boot: str, me: Hello) -> None:
        if member.uuid in self._asking:
            return
        self._asking.add(member.uuid)

        def done(reply: HelloReply | str) -> None:
            self._asking.discard(member.uuid)
            if isinstance(reply, HelloReply) and reply.ok:
                is_owner = reply.uuid == member.uuid and reply.owns_boot
                _, is_known = self._answers.get(member.uuid, ("", False))
                # An impostor that keeps saying hello must not keep the member itself out.
                if is_owner or not is_known:
                    self._answers[member.uuid] = (boot, is_owner)

        question = msgspec.structs.replace(
            me, purpose="probe", target_name=member.name, boots=Boots(), boot_asked=boot
        )
        self._inquire(member.peer_address, question, done)


def reminded(me: Hello, seen: LastSeen) -> str:
    """Why the disk of this node is an older copy, if a member proves it by what it has seen."""
    why = forgotten(me.boots, seen) if is_proven(me.boots, seen) else ""
    return _old_copy(me.name, why) if why else ""


def _with_boots(seen: LastSeen, boots: Boots) -> LastSeen:
    first = boots.count - len(boots.ids) + 1
    return msgspec.structs.replace(
        seen, count=boots.count, boot=boots.current, first=first, first_boot=boots.ids[0]
    )


def _with_progress(seen: LastSeen, acknowledged: tuple[int, int]) -> LastSeen:
    term, index = acknowledged
    return msgspec.structs.replace(seen, term=term, acknowledged=index)


def _two_processes(member: Member) -> str:
    return (
        f"another process answers as {member.name!r} at {member.peer_address}, the address its "
        "cluster knows: two processes run with copies of one data directory; stop the one that "
        "listens elsewhere"
    )


def _old_copy(name: str, why: str) -> str:
    return (
        f"the data directory of {name!r} is an older copy: {why}. Writes it acknowledged "
        f"may be missing; remove {name} from the cluster, empty its data directory, start "
        "it with --join and add it again"
    )
