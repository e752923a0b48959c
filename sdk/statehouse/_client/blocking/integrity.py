# Generated from aio/integrity.py by scripts/tools/generate_sync.py; do not edit.
"""Checks of the history against its hash chain."""

from __future__ import annotations

from collections.abc import (
    Iterator,
)

from statehouse._client.algorithms.verify import Link
from statehouse._client.blocking.group import Group
from statehouse._client.calls import history
from statehouse._client.wire import requests
from statehouse.errors import (
    InvalidRequestError,
)
from statehouse.models.history import (
    Head,
    Verification,
)


class Integrity(Group):
    """Checks of the history against its hash chain, available as `Statehouse.integrity`."""

    def verify(
        self, agent_id: str = "", *, address: str | None = None, after: int = 0
    ) -> Iterator[Verification]:
        """Have one node check its stored history against the hash chain.

        Args:
            agent_id: Check only this agent's events; "" means all events of the cluster.
            address: The `host:port` of the node. Defaults to any live node.
            after: Start after this commit_ts. Not allowed with `agent_id`.

        Yields:
            Progress reports. The last one has `finished` set, and `ok` is the result: corruption
            is reported there, not raised.

        Raises:
            InvalidRequestError: Both `agent_id` and `after` are given.
            MixedClustersError: No `address` is given, and the client's belong to two clusters.
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        self._scope.check_unpinned()
        request = requests.verify(self._scope.namespace, agent_id, after)
        return self._session.iterate(history.verify, request, address)

    def verify_consistency(self, old: Head) -> Head:
        """Check that the current history extends an earlier head.

        Fetches all events since that head and recomputes the hash chain in this process. `verify`
        checks that the earlier events and the stored values match that chain.

        Args:
            old: A head from `Statehouse.head`, or from an earlier call of this method.

        Returns:
            The current head.

        Raises:
            HistoryRewrittenError: History has changed; the error names the first commit that does
                not match.
            HistoryReplacedError: The cluster has been restored or recovered to a point before
                `old`.
            UnverifiableError: Retention has trimmed a commit, so the chain no longer links `old`
                to the whole history.

        Example:
            ```python
            old = client.head()
            commit_ts = client.put("scout", "goal", "water")
            new = client.integrity.verify_consistency(old)
            assert new.commit_ts >= commit_ts
            ```
        """
        self._scope.check_unpinned()
        if not isinstance(old, Head) or len(old.chain_hash) != 32:
            raise InvalidRequestError(f"expected a Head from head(), got {old!r:.80}")
        return self._session.run(history.verify_consistency, old, self._scope.namespace)

    def _links(self, address: str, through: int) -> Iterator[Link]:
        """Yield one node's hash chain up to a commit, as recomputed in this process."""
        return self._session.iterate(history.links, address, through)
