"""The entries of the erasure log. Both the client and `statehoused restore` use them."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

AFTER_REWRITE: Final = "erasing deleted checkpoints"
"""The reason of an erasure that also covers values still in use, which were written again first.

Repeating it in a history that lacks those copies would destroy them. Never change it: it is in
the erasure logs of all releases.
"""


@dataclass(frozen=True, slots=True)
class ErasureRecord:
    """A committed erasure, with what a restore needs to repeat it. It holds no values.

    Attributes:
        commit_ts: The erasure's commit.
        committed_at: Its time.
        namespace: The agent's namespace.
        agent: The erased agent.
        key: The erased key.
        prefix: The erased prefix. If both `key` and `prefix` are empty, all keys were erased.
        removed: Whether all keys were erased and the agent was removed, then or earlier.
        reason: The reason recorded with the erasure.
        covers_epoch: The epoch of `covers_commit_ts`, as in a fencing token.
        covers_commit_ts: The last commit whose values are erased.
        login: The authenticated user, or empty if the node did not require authentication.
        actor: With a `login`, who erased as stated by the client.
        erasable: The agents that this user could erase, which decides the notes that go: each a
            name, and whether it is a whole name instead of a prefix. Empty for the whole namespace.
    """

    commit_ts: int
    committed_at: datetime
    namespace: str
    agent: str
    key: str
    prefix: str
    removed: bool
    reason: str
    covers_epoch: int
    covers_commit_ts: int
    # A log may have one erasure with and without these, because earlier releases omit them.
    login: str = field(default="", compare=False)
    actor: str = field(default="", compare=False)
    erasable: tuple[tuple[str, bool], ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True)
class PolicyChange:
    """A version of a user, role, certificate revocation or retention rule. It holds no secret.

    Attributes:
        commit_ts: The commit that wrote it.
        epoch: The epoch of the cluster that made this commit.
        namespace: The namespace of a retention rule. Otherwise empty.
        key: Its stored name, such as `user/ada`.
        value: Its stored JSON, or empty if it was deleted.
    """

    commit_ts: int
    epoch: int
    namespace: str
    key: str
    value: str


@dataclass(frozen=True, slots=True)
class ErasureExport:
    """All erasures of a cluster with `after < commit_ts <= through`.

    Attributes:
        cluster_id: The cluster's unique id.
        first_cluster_id: The cluster in which its history began, before any restore.
        epoch: The cluster's epoch.
        after: The commit before the range.
        through: The cluster's last commit.
        exported_at: When `through` was read, by the leader's clock.
        erasures: The erasures, in commit order.
        policy_changes: The changes of access and of retention rules in that range, in commit order.
            None if they are unknown: the caller may not take backups, or a release before 0.17.0
            made the export.
    """

    cluster_id: str
    first_cluster_id: str
    epoch: int
    after: int
    through: int
    exported_at: datetime
    erasures: tuple[ErasureRecord, ...]
    policy_changes: tuple[PolicyChange, ...] | None = None

    @property
    def record_count(self) -> int:
        """The number of erasures and policy changes."""
        return len(self.erasures) + len(self.policy_changes or ())
