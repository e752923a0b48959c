"""The methods of a subscription that do I/O. Its state is in `SubscriptionReader`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Self

from statehouse._client.aio.driver import AsyncDriver
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.subscription import SubscriptionReader
from statehouse.models.events import ReplayEvent


class AsyncSubscription(SubscriptionReader):
    """A durable stream of events, created by `AsyncStatehouse.subscribe`.

    Iterate over it, and `ack` each event after handling it. After a restart it resumes after the
    last acknowledged event, so delivery is at least once. For exactly-once writes, use
    `AsyncTransaction.acknowledge`. As a context manager it closes at the end of the block.
    """

    def __init__(
        self, session: AsyncDriver, scope: Scope, name: str, agent_id: str, prefix: str
    ) -> None:
        super().__init__(scope.namespace, name, agent_id, prefix, scope.write_claims())
        self._session = session

    async def __aiter__(self) -> AsyncIterator[ReplayEvent]:
        """Yield the events after the acknowledged position as they are committed, until `close`.

        While every event is acknowledged, the cursor also moves past commits outside its scope,
        every ten minutes, so that retention can trim them.
        """
        delivered_ts = 0
        async with aclosing(self._session.iterate(self._follow)) as events:
            async for event in events:
                if self.closed:
                    return
                if isinstance(event, ReplayEvent):
                    if self._idle_move is not None:
                        # A transaction that acknowledges this event needs the cursor's version.
                        await self._session.run(self._settle_idle_move)
                    was_quiet = self._note_event()
                    if was_quiet and delivered_ts <= self.position:
                        await self._session.run(self._refresh_before, event.commit_ts)
                    delivered_ts = event.commit_ts
                    yield event
                elif delivered_ts <= self.position and self._is_idle_move_due(event.commit_ts):
                    await self._session.run(self._follow_progress, event.commit_ts)

    async def ack(self, event: ReplayEvent | int) -> int:
        """Acknowledge all events up to this one. The position never moves backwards.

        Args:
            event: The event, or its commit_ts.

        Returns:
            The new position, a commit_ts.

        Raises:
            CursorMovedError: Another subscriber with the same name moved the cursor, or a
                cancelled transaction did; subscribe again.
            OutcomeUnknownError: The cursor may have moved. Call `ack` again to find out.
        """
        return await self._session.run(self._acknowledge_event, event)

    async def close(self) -> None:
        """Stop iterating. The cursor stays, and the event in hand can still be acknowledged.

        A loop that is waiting for an event ends within about 5 s, or 20 s if its node hangs.
        """
        self.closed = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
