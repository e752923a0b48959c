"""A saver's claim on a thread, which an erasure may end.

`forget` and `expire --erase` remove a thread together with its claim. The node then tells the
holder only that its claim is lost. An application may retry such a turn, which would store the
erased message again. So the holder finds out why it lost the claim.
"""

from statehouse import AsyncClaim, AsyncStatehouse, Claim
from statehouse.errors import AgentNotFoundError


class ThreadClaim:
    """A claim that has just been acquired."""

    def __init__(self, lease: Claim | AsyncClaim) -> None:
        self.lease = lease
        self.agent_id = lease.agent_id
        self._acquired_at = lease.commit_ts  # The lease resets this when it ends.

    async def is_thread_removed(self, client: AsyncStatehouse) -> bool:
        """Return whether the thread was removed since it was claimed, even if its id is in use."""
        try:
            lineage = await client.with_options(stale=False).lineage(self.agent_id, forks=False)
        except AgentNotFoundError:
            return True
        return lineage.removed_at > self._acquired_at
