"""The interface between the RPC services and the node. `node/node.py` implements it."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from typing import Protocol

from statehouse_cluster.interfaces import AddProgress, MemberStatus

from statehouse_server.core.access import Access
from statehouse_server.core.codec import Head
from statehouse_server.core.errors import LeaderHint, RequestError
from statehouse_server.core.model import Committed, Submission
from statehouse_server.core.query_results import CursorRow
from statehouse_server.status import CopyPart, NodeStatus, Phase
from statehouse_server.storage.views import StateView as StateView

CommitCallback = Callable[[Committed | Exception], None]
"""Receives a commit's outcome, on the event loop; an exception is what `commit` would raise."""


class MethodCounts(Protocol):
    """Counts the calls of one method for monitoring."""

    def end(self, code: str, started_s: float, user: str) -> None:
        """Count a completed call, given its gRPC status code and monotonic start time."""

    def end_all(self, all_started_s: Sequence[float], user: str) -> None:
        """Count successful calls, given their monotonic start times."""


class Load(Protocol):
    """Counts the recent calls of each client. Times are monotonic."""

    def count(self, client: str, is_commit: bool, now_s: float) -> None:
        """Count one call."""

    def rates(self, now_s: float) -> dict[str, tuple[float, float]]:
        """Return the reads and commits per second of each client."""


class Counts(Protocol):
    """The monitoring counters that the services update."""

    near_connection_limit: bool

    @property
    def load(self) -> Load: ...

    def of_method(self, path: str) -> MethodCounts:
        """Return the counters of the method /package.Service/Name."""

    def count_quota_rejection(self, name: str) -> None:
        """Count a call rejected by the named quota."""

    def count_fast_path_connection(self) -> None:
        """Count a client that has opened the fast path."""

    def confirm_history(self) -> None:
        """Record that a quorum has confirmed this node's history."""

    def record_backup(self) -> None:
        """Record that a client has stored a backup."""

    def record_erasure_export(self) -> None:
        """Record that a client has brought the erasure log up to date."""

    def record_thread_expiry(self, namespace: str) -> None:
        """Record that a client has expired the idle threads of a namespace."""


class Backend(Protocol):
    """The node as its services see it.

    All methods run on the event loop and never block it. They reject a call by raising
    `core.errors.RequestError`; any other exception is a bug.
    """

    def submit(self, commits: Sequence[tuple[Submission, CommitCallback]]) -> None:
        """Propose a batch of commits. Errors may reach the callbacks before this returns."""

    async def commit(self, submission: Submission) -> Committed:
        """Propose a commit and return its outcome; cancelling does not undo the proposal."""

    def leases_of(self, user: str) -> int:
        """The number of leases that a user holds or has reserved. Only the leader knows."""

    def reserve_leases(self, user: str, count: int) -> None:
        """Count leases until their commit completes. Propose it before the next await."""

    def expiry_backlog_of(self, user: str) -> int:
        """The number of a user's values that are past their TTL. Only the leader knows."""

    def is_cursor_blocking(self, namespace: str, cursor: CursorRow) -> bool:
        """Whether retention keeps history beyond a rule's age because of this cursor."""

    def require_level(self, level: int) -> None:
        """Raise if the cluster has not reached this feature level."""

    def require_leading(self) -> None:
        """Raise unless this node is the leader and has applied all earlier commits."""

    def access(self) -> Access:
        """The applied users and roles. Returns the same object until they change."""

    def applied(self) -> StateView:
        """A view of the applied state. The caller must close it."""

    def head(self) -> Head:
        """The head of the applied history."""

    def trusted_time_us(self) -> int:
        """The time up to which ages may be counted in order to delete something."""

    def is_committing(self) -> bool:
        """Whether commits are in flight, or were very recently."""

    async def view(
        self,
        *,
        stale: bool,
        through_us: int = 0,
        allow_follower: bool = False,
        read_early: Callable[[StateView], Awaitable[None]] | None = None,
    ) -> StateView:
        """A view of the applied state, which is linearizable unless `stale` is set.

        If `through_us`, a time in the past, is given, a linearizable view also includes every
        commit that may still get a timestamp up to it. With `allow_follower`, a follower provides
        a linearizable view too, if it can catch up with the leader within a second.

        A leader may pass the view to `read_early` while it waits for a quorum's confirmation. That
        function must not raise, and must reveal nothing unless this call then returns the view.
        """

    async def wait_for_commit_after(self, commit_ts: int) -> None:
        """Return once a commit after `commit_ts` is applied. Fails if this node stops."""

    async def wait_for_lease(self, key: bytes, timeout_s: float) -> bool:
        """Wait until the current lease is released or leadership is lost. False on timeout."""

    def is_leader(self) -> bool:
        """Whether this node can serve commits and linearizable reads."""

    def leader_silent_s(self) -> float:
        """Seconds since this node was, or heard from, a leader. Infinite if it never has."""

    def leader(self) -> LeaderHint | None:
        """The leader, which may be this node; None when unknown."""

    @property
    def phase(self) -> Phase:
        """The lifecycle phase. Much cheaper than `status`."""

    def health_problem(self) -> str:
        """Why this node is not making progress, or an empty string."""

    def why_not_ready(self) -> str:
        """Why health checks fail, or an empty string."""

    def status(self) -> NodeStatus: ...

    @property
    def counts(self) -> Counts: ...

    async def record_verification(self, bad_commit_ts: int) -> None:
        """Remember where a verification failed, or with 0 that the whole history has passed."""

    async def record_divergence(self, commit_ts: int) -> None:
        """Remember where the history differs from the cluster's, or with 0 that a quorum has it."""

    def diagnose(self, error: Exception) -> RequestError | None:
        """Remember an unexpected error, if it shows that this node's data is corrupt.

        Returns what to tell the client, or None for a plain internal error.
        """

    def fail(self, error: Exception) -> None:
        """Stop this node permanently, because `error` means its data cannot be trusted."""

    def request_purge(self, through: int) -> None:
        """Stop deferring the purge of the erasures up to this commit_ts."""

    def copy_state(self, known: Collection[bytes]) -> AsyncGenerator[CopyPart, None]:
        """Stream a checkpoint of this node, skipping files whose fingerprint is in `known`.

        It first purges what has been erased. Yields None until it is ready, then its manifest, then
        the bytes of its files.
        """

    def add_member(self, peer_address: str) -> AsyncGenerator[AddProgress, None]:
        """Add the node at this address, and yield its progress until it is a voter."""

    async def update_member(self, peer_address: str) -> MemberStatus:
        """Record the new addresses of the member at this address."""

    async def initialize(self) -> None:
        """Form a new cluster of the initial members, which must all be waiting for that."""

    async def commit_no_op(self) -> int:
        """Commit an empty log entry, and return its index."""

    async def remove_member(self, name: str) -> tuple[MemberStatus, ...]:
        """Remove a member; returns those that remain."""

    async def transfer(self, name: str) -> LeaderHint:
        """Transfer leadership to this member, or to the most up-to-date one if `name` is empty."""
