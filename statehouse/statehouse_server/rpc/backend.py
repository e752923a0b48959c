"""Declares what the services need from the node: `node/node.py` implements it, tests fake it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from statehouse_server.core.model import Committed

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Collection, Sequence

    from statehouse_server.core.errors import LeaderHint
    from statehouse_server.core.model import Submission
    from statehouse_server.core.system_records.access import Access
    from statehouse_server.status import AddStep, CopyPart, MemberStatus, NodeStatus, Phase
    from statehouse_server.storage.views import StateView as StateView


CommitCallback = Callable[[Committed | Exception], None]
"""Receives a commit's outcome, on the event loop; an exception is what `commit` would raise."""


class MethodCounts(Protocol):
    """Counts the calls of one method for monitoring."""

    def end(self, code: str, started_s: float) -> None:
        """Counts a call that ended with gRPC's code of this name.

        started_s: when it arrived, by the monotonic clock.
        """

    def end_all(self, all_started_s: Sequence[float]) -> None:
        """Counts calls that succeeded, by when they arrived."""


class Counts(Protocol):
    """Counts for monitoring what the services do."""

    def of_method(self, path: str) -> MethodCounts:
        """What counts the calls of this method, /package.Service/Name."""

    def count_quota_rejection(self, name: str) -> None:
        """Counts a call that was refused by this quota of a role."""

    def confirm_history(self) -> None:
        """Notes that a majority has this node's history."""


class Backend(Protocol):
    """The node as its services see it.

    All methods run on the event loop and never block it. They refuse a call by raising
    `core.errors.RequestError`; any other exception is a bug.
    """

    def submit(self, commits: Sequence[tuple[Submission, CommitCallback]]) -> None:
        """Proposes commits together; refusals may reach their callbacks before it returns."""

    async def commit(self, submission: Submission) -> Committed:
        """Proposes a commit and returns its outcome; cancelling does not undo the proposal."""

    def require_level(self, level: int) -> None:
        """Refuses a call that needs a later feature level than the cluster has."""

    def require_leading(self) -> None:
        """Refuses a call unless this node leads and has applied all that was committed before."""

    def access(self) -> Access:
        """Who may do what, as far as this node has applied it; the same object until it changes."""

    def applied(self) -> StateView:
        """The state as this node has applied it; close it."""

    def is_committing(self) -> bool:
        """Whether commits proposed here wait for their outcome, or did a moment ago."""

    async def view(self, *, stale: bool, through_us: int = 0) -> StateView:
        """The applied state; unless `stale`, proven to hold every commit made before this call.

        through_us: a time that has passed. Unless `stale`, the view then also holds every commit
        that may still get this time or an earlier one.
        """

    async def wait_beyond(self, commit_ts: int, *, stale: bool) -> None:
        """Returns once a commit after `commit_ts` is applied.

        Fails when this node stops or, unless `stale`, when it no longer leads.
        """

    async def wait_for_lease(self, key: bytes, timeout_s: float) -> bool:
        """Returns whether the lease that is held now has ended, or this node's lead, in time."""

    def leads(self) -> bool:
        """Whether this node can answer commits and linearizable reads."""

    def leader_silent_s(self) -> float:
        """How long this node has neither led nor heard a leader; infinite: not since its start."""

    def leader(self) -> LeaderHint | None:
        """The leader, which may be this node; None when unknown."""

    @property
    def phase(self) -> Phase:
        """What the status says, too, at a fraction of its cost."""

    def status(self) -> NodeStatus: ...

    @property
    def counts(self) -> Counts: ...

    def fail(self, error: Exception) -> None:
        """Stops this node for good: `error` says why its data cannot be trusted."""

    def copy_state(self, known: Collection[bytes]) -> AsyncGenerator[CopyPart, None]:
        """Copies the state of this node, leader or not; leaves out files with a known fingerprint.

        Yields None while it has nothing yet, then what it copies, then the bytes of the files.
        """

    def add_member(self, peer_address: str) -> AsyncGenerator[AddStep, None]:
        """Adds the node that listens there; yields its progress until it votes."""

    async def remove_member(self, name: str) -> tuple[MemberStatus, ...]:
        """Removes a member; returns those that remain."""

    async def transfer(self, name: str) -> LeaderHint:
        """Hands leadership to this member, or to the most up-to-date one if `name` is empty."""
