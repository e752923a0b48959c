"""Rejects data that only a release before 0.4.0 has used, without changing it.

Its files have the same format versions as ours. It differs only in the cluster's feature level,
which 0.4.0 raised when it upgraded a cluster. The level of the last commit proves nothing, because
there may have been no commit since the upgrade.
"""

from contextlib import closing

from statehouse_cluster import recovery
from statehouse_cluster.disk.files import DryRunFiles
from statehouse_cluster.disk.identity import DataDirectory
from statehouse_cluster.disk.journal import Journal
from statehouse_cluster.raft.configuration import decode_configuration

from statehouse_server.core import feature_levels
from statehouse_server.core.codec import State
from statehouse_server.storage.files import loader
from statehouse_server.storage.files.directory import database_in_use
from statehouse_server.storage.table_rows import StoreOpenError


def is_too_old(state: State, configuration: bytes) -> bool:
    """Whether a database has commits, and its cluster never reached a supported feature level."""
    if state.head.commit_ts == 0:
        return False  # Every new cluster starts at level 1.
    level = state.head.level
    if configuration:
        level = max(level, decode_configuration(configuration).level)
    return level < feature_levels.OLDEST_RELEASE_LEVEL


def check_directory(directory: DataDirectory) -> None:
    """Raise StoreOpenError if the data is too old. Call this before anything opens it to write."""
    try:
        state, configuration = loader.read_state(database_in_use(directory.state))
    except StoreOpenError:
        return  # It is new, unfinished or corrupt. Opening it for writing handles each of these.
    if not is_too_old(state, configuration):
        return
    # After a crash, the entry that raised the level may be only in the log.
    with closing(Journal(directory.journal, DryRunFiles(), report=lambda _line: None)) as journal:
        level = recovery.configuration_on_disk(journal, state.index, configuration).level
    if level < feature_levels.OLDEST_RELEASE_LEVEL:
        raise StoreOpenError(feature_levels.too_old(str(directory.path)))
