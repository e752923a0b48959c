"""The cluster configuration (voters, removed members, feature level) and changes to it. No I/O.

The configuration in effect is the applied one plus every later change in the log. A change takes
effect when it is appended, not when it is committed, and is undone if it is truncated (Raft
dissertation §4.1).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple
from enum import Enum

import msgspec

from statehouse_cluster.interfaces import LEVEL_MIN, Member

_REMOVED_UUIDS_MAX = 1024


class Change(Enum):
    """The types of membership entries."""

    ADD = "add"
    REMOVE = "rem"
    RAISE_LEVEL = "lvl"
    UPDATE = "upd"
    """New addresses for a member."""


_MemberRow = tuple[str, str, str, str]
"""The fields of a `Member`, in order."""


class _ConfigurationRow(msgspec.Struct, frozen=True, array_like=True):
    members: tuple[_MemberRow, ...]
    removed: tuple[str, ...]
    level: int


class _ChangeRow(msgspec.Struct, frozen=True, array_like=True):
    change: str
    subject: _MemberRow | int


Subject = Member | int
"""The member that a change adds, removes or updates, or the new feature level."""


class Configuration(msgspec.Struct, frozen=True):
    """The voters, sorted by name, and the UUIDs of removed members, which may never rejoin."""

    members: tuple[Member, ...] = ()
    removed: tuple[str, ...] = ()
    level: int = LEVEL_MIN
    """The cluster's feature level, which all members support."""

    @property
    def names(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members)

    def get(self, name: str) -> Member | None:
        """Return the member with this name, or None."""
        return next((member for member in self.members if member.name == name), None)

    def after(self, change: Change, subject: Subject) -> Configuration:
        """Return the configuration with one change applied.

        A removal identifies the member by UUID, because its name may be reused.
        """
        if isinstance(subject, int):
            return msgspec.structs.replace(self, level=max(self.level, subject))
        member = subject
        if change is Change.UPDATE:
            updated = tuple(member if m.uuid == member.uuid else m for m in self.members)
            return Configuration(updated, self.removed, self.level)
        others = tuple(m for m in self.members if m.name != member.name)
        if change is Change.ADD:
            members = tuple(sorted((*others, member), key=lambda m: m.name))
            return Configuration(members, self.removed, self.level)
        existing = self.get(member.name)
        if existing is None or member.uuid != existing.uuid:
            return self
        removed = (*(u for u in self.removed if u != existing.uuid), existing.uuid)
        return Configuration(others, removed[-_REMOVED_UUIDS_MAX:], self.level)


def quorum_size(voters: int) -> int:
    """Return the quorum size for this many voters."""
    return voters // 2 + 1


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration for storage in the state machine and its snapshots."""
    rows = tuple(astuple(member) for member in configuration.members)
    row = _ConfigurationRow(rows, configuration.removed, configuration.level)
    return msgspec.msgpack.encode(row)


def decode_configuration(encoded: bytes) -> Configuration:
    """Decode a stored configuration, or raise msgspec.DecodeError."""
    row = msgspec.msgpack.decode(encoded, type=_ConfigurationRow)
    return Configuration(tuple(Member(*fields) for fields in row.members), row.removed, row.level)


def encode_change(change: Change, subject: Subject) -> bytes:
    """Encode the payload of a membership entry, without its type byte."""
    row = subject if isinstance(subject, int) else astuple(subject)
    return msgspec.msgpack.encode(_ChangeRow(change.value, row))


def decode_change(payload: bytes) -> tuple[Change, Subject]:
    """Decode the payload of a membership entry, or raise msgspec.DecodeError or ValueError."""
    row = msgspec.msgpack.decode(payload, type=_ChangeRow)
    change, subject = Change(row.change), row.subject
    if isinstance(subject, int) != (change is Change.RAISE_LEVEL):
        raise ValueError(f"invalid subject for {change}: {subject}")
    return change, subject if isinstance(subject, int) else Member(*subject)


def apply_changes(base: Configuration, changes: Iterable[bytes]) -> Configuration:
    """Apply the payloads of membership entries to `base`, in log order."""
    for payload in changes:
        base = base.after(*decode_change(payload))
    return base


def unknown_member(configuration: Configuration, name: str) -> str:
    """Return the error message for a name that no member has."""
    names = ", ".join(sorted(configuration.names))
    return f"there is no member named {name}; the members are {names}"


def change_error(
    configuration: Configuration,
    change: Change,
    member: Member,
    leader: str,
    connected: Iterable[str],
) -> str:
    """Return why the leader must not propose this change, or "" if it may.

    `connected` names the nodes that the leader can reach, including itself. A change is rejected if
    they would not form a quorum afterwards, because the cluster would become unavailable.
    """
    existing = configuration.get(member.name)
    if change is Change.UPDATE:
        is_member = existing is not None and existing.uuid == member.uuid
        return "" if is_member else f"{member.name} is no longer a member"
    if change is Change.ADD:
        if existing is not None:
            return f"a member named {member.name} already exists; give the new node another name"
        if member.uuid in configuration.removed:
            return f"{member.name} was removed earlier; restart it with an empty data directory"
    else:
        if existing is None:
            return unknown_member(configuration, member.name)
        if member.name == leader:
            return f"{leader} is the leader; transfer leadership first, then remove it"
        if len(configuration.members) == 1:
            return f"{member.name} is the only member"
        member = existing  # A request to remove a member has only its name.
    updated = configuration.after(change, member)
    reachable = len(updated.names & frozenset(connected))
    quorum = quorum_size(len(updated.members))
    if reachable < quorum:
        return (
            f"the cluster would lose quorum: {reachable} of {len(updated.members)} voters would be "
            f"reachable and {quorum} are needed; restart a node or remove a lost one first"
        )
    return ""
