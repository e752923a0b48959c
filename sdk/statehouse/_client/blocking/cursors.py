# Generated from aio/cursors.py by scripts/tools/generate_sync.py; do not edit.
"""The stored positions of subscriptions."""

from __future__ import annotations

from typing import Unpack

from statehouse_proto.v2 import history_pb2

from statehouse._client.blocking.group import Group
from statehouse._client.calls import reads, subscription
from statehouse.models.events import (
    MetadataFields,
)
from statehouse.models.history import (
    Cursor,
    ReadOptions,
)


class Cursors(Group):
    """The stored positions of subscriptions, available as `Statehouse.cursors`."""

    def delete(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Delete the cursor of a subscription.

        Args:
            name: The name of the subscription.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the deletion.

        Raises:
            NotFoundError: There is no such cursor.
            ConflictError: The cursor moved concurrently.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        tx = self._scope.transaction(metadata)
        return self._session.run(subscription.delete_cursor, tx, name)

    def list(self, **options: Unpack[ReadOptions]) -> list[Cursor]:
        """List the cursors of all subscriptions in a namespace.

        Args:
            **options: `stale`; see `ReadOptions`.

        Returns:
            The cursors in bytewise order of their names.

        Raises:
            UnavailableError: The cluster did not respond within the client's timeout.
        """
        request = self._scope.request(history_pb2.ListCursorsRequest, options)
        return self._session.run(reads.items, request, "cursors")
