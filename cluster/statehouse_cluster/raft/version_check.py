"""Checks at startup that the installed pysyncobj is exactly the release that we audited.

RaftNode relies on private parts of the library, which another release may change without notice.
So we check the version, the hashes of the audited files, and every private name that we use. To
upgrade, audit the new release first and update this file last.
"""

import hashlib
from pathlib import Path
from typing import Final

import pysyncobj
from pysyncobj import SyncObj, version

VERSION: Final = "0.3.17"

FILES: Final = {
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "transport.py": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
    "journal.py": "9cf1eaf6acc704581a4cf7d3de330a404403913107adc91c929778b7e3f35edf",
    "node.py": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
}
"""SHA-256 of each audited file."""

METHODS: Final = frozenset(
    {
        "_SyncObj__applyLogEntries",
        "_SyncObj__changeCluster",
        "_SyncObj__connectedToAnyone",
        "_SyncObj__doChangeCluster",
        "_SyncObj__generateRaftTimeout",
        "_SyncObj__getCurrentLogIndex",
        "_SyncObj__getCurrentLogTerm",
        "_SyncObj__getEntries",
        "_SyncObj__getPrevLogIndexTerm",
        "_SyncObj__loadDumpFile",
        "_SyncObj__onBecomeLeader",
        "_SyncObj__onMessageReceived",
        "_SyncObj__parseChangeClusterRequest",
        "_SyncObj__sendAppendEntries",
        "_SyncObj__sendNextNodeIdx",
        "_SyncObj__setCurrentTerm",
        "_SyncObj__setState",
        "_SyncObj__tryLogCompaction",
        "_SyncObj__updateClusterConfiguration",
        "_checkCommandsToApply",
        "_onTick",
    }
)
"""The private methods that we override or call."""

FIELDS: Final = frozenset(
    {
        "_SyncObj__connectedNodes",
        "_SyncObj__lastResponseTime",
        "_SyncObj__needLoadDumpFile",
        "_SyncObj__newAppendEntriesTime",
        "_SyncObj__noopIDx",
        "_SyncObj__otherNodes",
        "_SyncObj__raftCommitIndex",
        "_SyncObj__raftCurrentTerm",
        "_SyncObj__raftElectionDeadline",
        "_SyncObj__raftLastApplied",
        "_SyncObj__raftLeader",
        "_SyncObj__raftLog",
        "_SyncObj__raftMatchIndex",
        "_SyncObj__raftNextIndex",
        "_SyncObj__raftState",
        "_SyncObj__readonlyNodes",
        "_poller",
    }
)
"""The private attributes that we read or set. The library's constructor creates them."""


class LibraryVersionError(Exception):
    """The installed pysyncobj is not the audited release."""


def check() -> None:
    """Raise LibraryVersionError unless the installed library is the audited release."""
    advice = f"install pysyncobj=={VERSION} exactly as it was released"
    if version.VERSION != VERSION:
        raise LibraryVersionError(f"pysyncobj {version.VERSION} is installed; {advice}")
    directory = Path(pysyncobj.__file__).parent
    for name, expected in FILES.items():
        if hashlib.sha256((directory / name).read_bytes()).hexdigest() != expected:
            raise LibraryVersionError(f"{directory / name} differs from the audited file; {advice}")
    missing = {name for name in METHODS if not callable(getattr(SyncObj, name, None))}
    missing |= FIELDS - set(SyncObj.__init__.__code__.co_names)
    if missing:
        raise LibraryVersionError(f"pysyncobj has no {', '.join(sorted(missing))}; {advice}")
