# Generated from aio/ownership.py by scripts/tools/generate_sync.py; do not edit.
"""The keys that integrations own."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Unpack

from statehouse_proto.v2 import history_pb2

from statehouse._client.blocking.group import Group
from statehouse._client.calls import ownership
from statehouse.models.history import ReadOptions
from statehouse.models.ownership import GenericOperation, Ownership
from statehouse.models.state import At


class Ownerships(Group):
    """The keys that integrations own, available as `Statehouse.ownerships`.

    `Transaction.own` declares them. Any permission on an agent allows listing them.
    """

    def list(
        self, agent_id: str, *, at: At | None = None, **options: Unpack[ReadOptions]
    ) -> list[Ownership]:
        """List the declarations of an agent. A fork inherits those of its parent.

        Args:
            agent_id: The agent.
            at: A commit_ts, timezone-aware datetime or label. Defaults to now.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The declarations in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(
            history_pb2.ListOwnershipsRequest, options, agent_id=agent_id, at=at
        )
        return self._session.run(ownership.declared, request)

    def check(
        self, agent_id: str, keys: Iterable[str], operation: GenericOperation = "edit"
    ) -> None:
        """Check that a tool which knows nothing about these keys may change them.

        Args:
            agent_id: The agent.
            keys: The keys to write or delete.
            operation: The kind of change.

        Raises:
            ManagedKeyError: An integration owns one of the keys, and does not allow the operation.
        """
        ownership.check(self.list(agent_id, stale=False), operation, agent_id, keys)
