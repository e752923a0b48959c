"""Says which feature level a transaction needs; docs/decisions/0024 explains levels.

Whatever changes a result of `apply`, limits included, asks `Commits.level >= N` there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from statehouse_server.core.model import Action
from statehouse_server.core.system_records import erases_and_removes, names_own_commit
from statehouse_server.core.system_records.access import NAMESPACE, has_quota_or_owner

if TYPE_CHECKING:
    from collections.abc import Mapping

    from statehouse_server.core.model import Transaction


FEATURE_LEVEL: Final = 6
"""The highest feature level that this program knows."""

PEER_LEVEL_MIN: Final = 5
"""The feature level of commit 868b382c, the oldest release that is accepted as a peer."""

LEVEL_MIN: Final = 2
"""New log entries have at least this level; see `statehouse_cluster.interfaces`."""

ACTION_LEVELS: Final[Mapping[int, int]] = {
    Action.WRITE: 1,
    Action.APPEND: 2,
    Action.ADD: 2,
    Action.CREATE: 2,
    Action.RENEW: 2,
}

ACCESS_LEVEL: Final = 3
"""The level of users and roles."""
QUOTA_LEVEL: Final = 4
"""The level of quotas in roles, and of bans of earlier certificates."""
OWN_COMMIT_LEVEL: Final = 3
"""The level of labels that name the commit of their own transaction."""
INHERITED_ERASURE_LEVEL: Final = 3
"""The level from which on an erasure counts as a write to the lists of forks, too."""
MERGED_ERASURE_LEVEL: Final = 5
"""The level from which on no merge brings over what was erased after it was read."""
ERASED_VERSION_LEVEL: Final = 5
"""The level from which on the deletes that end an erasure count where a name is used anew."""
REMOVED_ERASURE_LEVEL: Final = 5
"""The level from which on a removed agent stays removed when values of it are erased."""
REMOVED_RANGE_LEVEL: Final = 5
"""The level from which on a list of a removed agent is not taken for one that lacks events."""
KEPT_ROLE_LEVEL: Final = 5
"""The level from which on no role can be removed that a user has."""
GENERATION_LEVEL: Final = 6
"""The level from which no version, condition, ttl or fork reaches into an earlier generation."""
RETAINED_MERGE_LEVEL: Final = 6
"""The level from which retention keeps the labels of merges, and recently replaced merge bases."""
REMOVED_FORK_LEVEL: Final = 6
"""The level from which a removed fork can be forked for as long as its state is retained."""
MASKED_ERASURE_LEVEL: Final = 6
"""The level from which on the erasure of a fork also hides the versions that it inherited."""
REMOVING_ERASURE_LEVEL: Final = 6
"""The level of transactions that erase an agent and remove it."""


def needed_by(transaction: Transaction) -> int:
    """Returns the feature level from which on a checked transaction may enter the log."""
    operations = transaction.operations
    if operations and operations[0].namespace == NAMESPACE:
        return QUOTA_LEVEL if has_quota_or_owner(operations[0]) else ACCESS_LEVEL
    if erases_and_removes(transaction):
        return REMOVING_ERASURE_LEVEL
    if names_own_commit(transaction):
        return OWN_COMMIT_LEVEL
    return max([ACTION_LEVELS[operation.action] for operation in operations], default=1)


def too_early(level: int) -> str:
    """Says why a transaction is refused that an entry of this level must not hold."""
    return f"it needs a later feature level than the cluster has, which is {level}"


def outdated(level: int) -> str:
    """Says why this program cannot read what was written at a later feature level."""
    return (
        f"the cluster has feature level {level}, and this program knows {FEATURE_LEVEL} at most: "
        "run a newer release on this node"
    )
