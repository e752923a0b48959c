"""Stores who a node is in `identity.json`, and locks its data directory.

The uuid belongs to the disk: it is made with the directory and lost with it. The identity is
durable when `store` returns. If the file is damaged, or missing beside data, the node does not
start: with its identity it has lost its votes and acknowledgements. It must not know how a cluster
is formed, nor what the data means.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import re
import uuid
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from statehouse_cluster.disk.files import RealFiles, read_whole, write_durably
from statehouse_cluster.disk.incarnation import Boots, LastSeen
from statehouse_cluster.interfaces import Member

if TYPE_CHECKING:
    from pathlib import Path
    from typing import Final

    from statehouse_cluster.disk.files import Files


FORMAT_VERSION: Final = 2
_READABLE_VERSIONS: Final = (1, 2)
IDENTITY_FILE: Final = "identity.json"
LOCK_FILE: Final = "LOCK"

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_DATA: Final = ("journal", "state")
LAYOUT: Final = (*_DATA, "incoming", "outgoing")
_ADVICE: Final = (
    "do not repair it; remove this member from its cluster, start it with --join and another data "
    "directory, and add it again; if it is the only one, restore a backup"
)


class IdentityError(Exception):
    """This node cannot use the data directory; the text says why and what to do."""


class IdentityCorruptError(IdentityError):
    """identity.json is damaged, or missing beside data."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(f"{path}: {what}; {_ADVICE}")
        self.path = path


class DirectoryInUseError(IdentityError):
    """Another process has the data directory open."""

    def __init__(self, path: Path, process: str) -> None:
        super().__init__(
            f"data directory {path} is in use by process {process}; stop that first, or give the "
            "directory that you meant"
        )


class DirectoryPermissionError(IdentityError):
    """Another user has made files in the data directory, as whoever restores a backup as root."""

    def __init__(self, path: Path, file: Path) -> None:
        super().__init__(
            f"this user may not read and write {file}: give all of {path} to the user that runs "
            f"the node, by `chown -R USER {path}`"
        )


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """Who a node is, and what it remembers of other members' disks."""

    name: str
    uuid: str
    cluster_id: str = ""
    """Empty until the node belongs to a cluster, by founding it or by being added."""
    bound_members: tuple[Member, ...] = ()
    """The one first configuration this disk has agreed to; empty: none, or it did not found."""
    begun: bool = False
    """Whether its journal was made. If it is missing later, the node's votes are lost."""
    removed: bool = False
    """Whether its cluster removed it. It may never take part again."""
    old_copy: str = ""
    """Why this directory is an older copy of the member's, in words: it may never take part."""
    boots: Boots = Boots()
    """The starts of this disk."""
    peers: tuple[LastSeen, ...] = ()
    """What was last seen of other members' disks."""


class _Stored(msgspec.Struct, frozen=True):
    format_version: int
    identity: msgspec.Raw
    sha256: str
    """Hex, of the JSON of the identity without spaces."""


def new_identity(name: str) -> Identity:
    """An identity for a new disk; ValueError for a name that may not be one."""
    check_name(name)
    return Identity(name=name, uuid=uuid.uuid4().hex)


def check_name(name: str) -> None:
    """ValueError unless the name may stand in addresses, files and the log."""
    if not _NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is no node name: use 1 to 63 letters, digits, dots, dashes or underscores, "
            "the first a letter or digit"
        )


class DataDirectory:
    """One node's directory, locked until `close` or the end of the process."""

    def __init__(self, path: Path, lock: int, files: Files) -> None:
        self.path = path
        self._lock = lock
        self.files = files

    @classmethod
    def open(cls, path: Path, files: Files | None = None) -> DataDirectory:
        """Creates the directory and its missing parts, and locks it.

        DirectoryInUseError if another process, or another object of this one, has it;
        DirectoryPermissionError.
        """
        files = files or RealFiles()
        files.make_directory(path)
        lock = _take_lock(path)
        try:
            # No others: a volume may have its lost+found here.
            own = [path / name for name in (IDENTITY_FILE, *LAYOUT)]
            for file in chain(own, *(part.rglob("*") for part in own)):
                if file.exists() and not os.access(file, os.R_OK | os.W_OK):
                    raise DirectoryPermissionError(path, file)
            for part in LAYOUT:
                files.make_directory(path / part)
            files.sync_directory(path)
            files.sync_directory(path.parent)
        except (OSError, DirectoryPermissionError):
            os.close(lock)
            raise
        return cls(path, lock, files)

    @property
    def journal(self) -> Path:
        """The folder of the Raft journal."""
        return self.path / "journal"

    @property
    def state(self) -> Path:
        """The folder of the state database."""
        return self.path / "state"

    @property
    def incoming(self) -> Path:
        """The folder of snapshots that this node receives."""
        return self.path / "incoming"

    @property
    def outgoing(self) -> Path:
        """The folder of checkpoints that this node serves."""
        return self.path / "outgoing"

    def identify(self, name: str) -> Identity:
        """The stored identity, made durably if the directory is new.

        IdentityError if the directory is of a node of another name; IdentityCorruptError.
        """
        identity = self.load()
        if identity is None:
            identity = new_identity(name)
            self.store(identity)
        if identity.name != name:
            raise IdentityError(
                f"data directory {self.path} belongs to node {identity.name!r}, not {name!r}; "
                "start each node with the directory that was made for it"
            )
        return identity

    def load(self) -> Identity | None:
        """The stored identity; None for a directory without any data; IdentityCorruptError."""
        path = self.path / IDENTITY_FILE
        try:
            return _decode(path, read_whole(self.files, path))
        except FileNotFoundError:
            pass
        if any(self.files.list_directory(self.path / part) for part in _DATA):
            raise IdentityCorruptError(
                path,
                "is missing, but there is data beside it: if a restore was broken off, give that "
                "command again; else it is damaged",
            )
        return None

    def store(self, identity: Identity) -> None:
        """Replaces the stored identity; it is durable when this returns."""
        write_durably(self.files, self.path / IDENTITY_FILE, _encode(identity))

    def close(self) -> None:
        """Releases the lock. A second call does nothing."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def _take_lock(path: Path) -> int:
    try:
        lock = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except PermissionError:
        raise DirectoryPermissionError(path, path / LOCK_FILE) from None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(lock, 0)
        os.pwrite(lock, f"{os.getpid()}\n".encode(), 0)
    except BlockingIOError as error:
        process = os.pread(lock, 32, 0).decode(errors="replace").strip() or "unknown"
        os.close(lock)
        raise DirectoryInUseError(path, process) from error
    except OSError:
        os.close(lock)
        raise
    return lock


def _encode(identity: Identity) -> bytes:
    encoded = msgspec.json.encode(identity)
    stored = _Stored(FORMAT_VERSION, msgspec.Raw(encoded), _digest(encoded))
    return msgspec.json.format(msgspec.json.encode(stored), indent=2) + b"\n"


def _decode(path: Path, data: bytes) -> Identity:
    try:
        version = msgspec.json.decode(data, type=dict)["format_version"]
        if version not in _READABLE_VERSIONS:
            raise IdentityError(
                f"{path} has format version {version!r}, this release reads "
                f"{' and '.join(map(str, _READABLE_VERSIONS))}; "
                "start the node with the release that wrote it"
            )
        stored = msgspec.json.decode(data, type=_Stored)
        identity = msgspec.json.decode(stored.identity, type=Identity)
    except (msgspec.MsgspecError, KeyError, ValueError, RecursionError) as error:
        raise IdentityCorruptError(path, f"cannot be read ({error})") from error
    # Of the text, not of the object: a release with more fields would write another text.
    if _digest(msgspec.json.format(bytes(stored.identity), indent=-1)) != stored.sha256:
        raise IdentityCorruptError(path, "does not match its checksum")
    return identity


def _digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()
