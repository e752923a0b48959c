"""Locks the data directory and stores the node's identity in `identity.json`.

The UUID identifies the data directory: it is generated with the directory and lost with it. If the
identity file is corrupt, or missing while data exists, the node refuses to start, because it can no
longer honor its earlier votes and acknowledgements.
"""

from __future__ import annotations

import hashlib
import os
import re
import uuid
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec
from statehouse_platform.files import lock as lock_file

from statehouse_cluster.disk import permissions
from statehouse_cluster.disk.files import Files, RealFiles, is_missing, read_file, write_durably
from statehouse_cluster.disk.incarnation import BootHistory, LastSeen
from statehouse_cluster.interfaces import Member

FORMAT_VERSION: Final = 6
IDENTITY_FILE: Final = "identity.json"
LOCK_FILE: Final = "LOCK"

_NODE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_DATA_SUBDIRECTORIES: Final = ("journal", "state")
LAYOUT: Final = (*_DATA_SUBDIRECTORIES, "incoming", "outgoing")
_LOCAL_SUBDIRECTORY: Final = "local"
"""Holds the address of the node's Unix socket, and an embedded node's log."""
CORRUPT_IDENTITY_ADVICE: Final = (
    "do not repair it: remove this member from the cluster, start it with --join and a new data "
    "directory, and add it again. If it is the only member, restore a backup"
)


class IdentityError(Exception):
    """This node cannot use the data directory. The message says why and what to do."""


class IdentityCorruptError(IdentityError):
    """`identity.json` is corrupt, or missing although the directory contains data."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"{path}: {reason}; {CORRUPT_IDENTITY_ADVICE}")
        self.path = path


class DirectoryInUseError(IdentityError):
    """Another process has locked the data directory."""

    def __init__(self, path: Path, process: str) -> None:
        super().__init__(
            f"data directory {path} is in use by process {process}; stop that process or choose "
            "another directory"
        )
        self.process = process


class DirectoryPermissionError(IdentityError):
    """A file in the data directory is read-only, or belongs to another user."""

    def __init__(self, path: Path, file: Path) -> None:
        super().__init__(f"permission denied for {file}: {permissions.cure(path, file)}")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """A node's identity, and what it last saw of its peers. The field names are stored on disk."""

    name: str
    uuid: str
    cluster_id: str = ""
    """Empty until the node has bootstrapped or joined a cluster."""
    initial_members: tuple[Member, ...] = msgspec.field(default=(), name="bound_members")
    """The initial configuration that this node agreed to during bootstrap, if any."""
    initial_level: int = 0
    """The highest feature level that all initial members reported then; 0 if one reported none."""
    has_journal: bool = msgspec.field(default=False, name="begun")
    """Whether the journal was created. If so, a missing journal means that votes were lost."""
    removed: bool = False
    """Whether the node was removed from its cluster. This is permanent."""
    stale_reason: str = msgspec.field(default="", name="old_copy")
    """If not empty, why this directory lacks what its node has acknowledged. This is permanent."""
    boots: BootHistory = BootHistory()
    """The boot history of this data directory."""
    peers: tuple[LastSeen, ...] = ()
    """What this node last saw of the other members' data directories."""


class _IdentityFile(msgspec.Struct, frozen=True):
    format_version: int
    identity: msgspec.Raw
    sha256: str
    """Hex digest of the identity's compact JSON."""


def new_identity(name: str) -> Identity:
    """Create the identity of a new data directory. Raises ValueError for an invalid name."""
    check_name(name)
    return Identity(name=name, uuid=uuid.uuid4().hex)


def check_name(name: str) -> None:
    """Raise ValueError unless the name is safe to use in addresses, file names and logs."""
    if not _NODE_NAME.fullmatch(name):
        raise ValueError(
            f"{name!r} is not a valid node name: use 1 to 63 letters, digits, dots, dashes or "
            "underscores, starting with a letter or digit"
        )


class DataDirectory:
    """A node's data directory, locked until `close` is called or the process exits."""

    def __init__(self, path: Path, lock: int, files: Files) -> None:
        self.path = path
        self._lock = lock
        self.files = files
        self.is_temporary = False
        """Whether it is discarded when its node exits, so that no restart needs its files."""
        self.store_count = 0
        """How often this process has begun to store the identity."""

    @classmethod
    def open(cls, path: Path, files: Files | None = None) -> DataDirectory:
        """Create the directory and its subdirectories if necessary, and lock it.

        Raises:
            DirectoryInUseError: It is already locked, by this process or another.
            DirectoryPermissionError: This user cannot read and write one of its files.
            IdentityError: It contains a symbolic link.
        """
        files = files or RealFiles()
        files.make_directory(path)
        check_no_symlinks(path)
        lock = _take_lock(path)
        try:
            # Check only our own files: the root of a volume may also contain lost+found.
            own_paths = [path / name for name in (IDENTITY_FILE, *LAYOUT)]
            contents = (subdirectory.rglob("*") for subdirectory in own_paths)
            for file in chain([path], own_paths, *contents):
                if permissions.is_denied(file):
                    raise DirectoryPermissionError(path, file)
            for subdirectory in LAYOUT:
                files.make_directory(path / subdirectory)
            files.sync_directory(path)
            files.sync_directory(path.parent)
        except (OSError, DirectoryPermissionError):
            os.close(lock)
            raise
        return cls(path, lock, files)

    @property
    def journal(self) -> Path:
        """The directory of the Raft journal."""
        return self.path / "journal"

    @property
    def state(self) -> Path:
        """The directory of the state database."""
        return self.path / "state"

    @property
    def incoming(self) -> Path:
        """The directory of snapshots being received."""
        return self.path / "incoming"

    @property
    def outgoing(self) -> Path:
        """The directory of checkpoints being served to followers."""
        return self.path / "outgoing"

    def fault(self) -> str:
        """Return which of the node's directories cannot be written and the cure, or "" if none."""
        directories = chain([self.path], (self.path / name for name in LAYOUT), self._databases())
        for directory in directories:
            if permissions.is_denied(directory):
                cure = permissions.cure(self.path, directory)
                return f"cannot write to {directory.absolute()}: {cure}"
        return ""

    def _databases(self) -> Iterator[Path]:
        # A failure to look, such as for lack of descriptors, is no finding.
        with suppress(OSError), os.scandir(self.state) as entries:
            yield from [Path(entry) for entry in entries if entry.is_dir()]

    def lost_files(self) -> list[Path]:
        """Return the identity file if it has been deleted."""
        path = self.path / IDENTITY_FILE
        return [path] if is_missing(self.files, path) else []

    def is_replaced(self, identity: Identity) -> bool:
        """Whether the path no longer leads to the directory in which `identity` was stored.

        Either the lock file or the identity may be missing, but then the other must be ours.
        """
        try:
            stored = None if self.lost_files() else self.load()
            if is_missing(self.files, self.path / LOCK_FILE):
                return stored != identity
            is_own_lock = os.path.samestat(os.stat(self.path / LOCK_FILE), os.fstat(self._lock))
        except (OSError, IdentityError):
            return True
        return not is_own_lock or stored not in (None, identity)

    def identify(self, name: str) -> Identity:
        """Return the stored identity, first creating it durably if the directory is new.

        Raises:
            IdentityError: The directory belongs to a node with another name, or see `load`.
        """
        identity = self.load()
        if identity is None:
            identity = new_identity(name)
            self.store(identity)
        if identity.name != name:
            raise IdentityError(
                f"data directory {self.path} belongs to node {identity.name!r}, not {name!r}; "
                "start each node with its own data directory"
            )
        return identity

    def load(self) -> Identity | None:
        """Return the stored identity, or None if the directory contains no data.

        Raises:
            IdentityCorruptError: The file is corrupt, or missing although data exists.
            IdentityError: The file has an unsupported format version.
        """
        path = self.path / IDENTITY_FILE
        try:
            return _decode(path, read_file(self.files, path))
        except FileNotFoundError:
            pass
        if any(
            self.files.list_directory(self.path / subdirectory)
            for subdirectory in _DATA_SUBDIRECTORIES
        ):
            raise IdentityCorruptError(
                path,
                "is missing, but the directory contains data. If a restore was interrupted, run it "
                "again; otherwise the directory is corrupt",
            )
        return None

    def store(self, identity: Identity) -> None:
        """Replace the stored identity durably."""
        self.store_count += 1
        write_durably(self.files, self.path / IDENTITY_FILE, _encode(identity))

    def close(self) -> None:
        """Release the lock. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def check_no_symlinks(path: Path) -> None:
    """Raise IdentityError if a path that a node writes to is a symbolic link.

    A directory may come from a repository or an archive, with a link to any of the user's files.
    """
    roots = [path / name for name in (LOCK_FILE, IDENTITY_FILE, *LAYOUT, _LOCAL_SUBDIRECTORY)]
    contents = (
        Path(parent, name)
        for root in roots
        for parent, directories, files in os.walk(root)
        for name in directories + files
    )
    for file in chain(roots, contents):
        if file.is_symlink():
            raise IdentityError(
                f"{file} is a symbolic link, and a node never writes through one; nothing was "
                "changed. Remove it, or move its target there if that is part of the data"
            )


def _take_lock(path: Path) -> int:
    try:
        lock = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except PermissionError:
        raise DirectoryPermissionError(path, path / LOCK_FILE) from None
    try:
        lock_file(lock)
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
    stored = _IdentityFile(FORMAT_VERSION, msgspec.Raw(encoded), _digest(encoded))
    return msgspec.json.format(msgspec.json.encode(stored), indent=2) + b"\n"


def _decode(path: Path, data: bytes) -> Identity:
    try:
        version = msgspec.json.decode(data, type=dict)["format_version"]
        if version in range(1, FORMAT_VERSION):
            raise IdentityError(
                f"{path} has format version {version}, an unreleased development format; nothing "
                "was changed. The commit that wrote it still reads it"
            )
        if version != FORMAT_VERSION:
            raise IdentityError(
                f"{path} has format version {version!r}, but this release reads {FORMAT_VERSION}; "
                "start the node with the release that wrote it"
            )
        stored = msgspec.json.decode(data, type=_IdentityFile)
        identity = msgspec.json.decode(stored.identity, type=Identity)
    except (msgspec.MsgspecError, KeyError, ValueError, RecursionError) as error:
        raise IdentityCorruptError(path, f"cannot be read ({error})") from error
    # Hash the stored text: re-encoding the object would add fields that its writer did not have.
    if _digest(msgspec.json.format(bytes(stored.identity), indent=-1)) != stored.sha256:
        raise IdentityCorruptError(path, "does not match its checksum")
    return identity


def _digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()
