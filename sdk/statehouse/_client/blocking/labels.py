# Generated from aio/labels.py by scripts/tools/generate_sync.py; do not edit.
"""Named points in an agent's history."""

from __future__ import annotations

from typing import Unpack

from statehouse_proto.v2 import history_pb2

from statehouse._client.blocking.group import Group
from statehouse._client.calls import labels, reads
from statehouse.models.events import (
    MetadataFields,
)
from statehouse.models.history import (
    Label,
    ReadOptions,
)
from statehouse.models.state import At


class Labels(Group):
    """Named points in an agent's history, available as `Statehouse.labels`."""

    def set(
        self, agent_id: str, name: str, at: At | None = None, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Name a point in an agent's history, or move an existing label.

        Args:
            agent_id: The agent.
            name: The label. It must not parse as a number or a time, or start with "merged/" or
                "merged-keys/".
            at: The commit_ts, timezone-aware datetime or label to point to. Defaults to now.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts that the label points to.

        Raises:
            AgentNotFoundError: The agent has never been written to.
            InvalidRequestError: The name is not allowed, or `at` is not a valid point.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return self._session.run(labels.set_label, tx, agent_id, name, at)

    def delete(self, agent_id: str, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Delete a label.

        Args:
            agent_id: The agent.
            name: The label.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            LabelNotFoundError: The agent has no such label.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return self._session.run(labels.delete_label, tx, agent_id, name)

    def list(self, agent_id: str, **options: Unpack[ReadOptions]) -> list[Label]:
        """List the labels of an agent. A fork inherits those of its parent.

        Args:
            agent_id: The agent.
            **options: `stale`; see `ReadOptions`.

        Returns:
            The labels in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(history_pb2.ListLabelsRequest, options, agent_id=agent_id)
        return self._session.run(reads.items, request, "labels")
