"""Reads events and acknowledges them; `SubscriptionReader` keeps the cursor."""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING, Self

from statehouse._calls.subscription import SubscriptionReader
from statehouse.models.events import ReplayEvent

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from statehouse._session.drivers import AwaitingSession


class AsyncSubscription(SubscriptionReader):
    """A durable reader of events, made by ``await`` `AsyncStatehouse.subscribe`.

    Iterate over it with ``async for`` and ``await ack`` each event you have handled: after a
    restart it continues after the last acknowledged one. ``async with``, or ``await close()``, ends
    it; the cursor stays.
    """

    def __init__(
        self, session: AwaitingSession, namespace: str, name: str, agent_id: str, prefix: str
    ) -> None:
        super().__init__(namespace, name, agent_id, prefix)
        self._session = session

    async def __aiter__(self) -> AsyncIterator[ReplayEvent]:
        """The events after the position, as they are committed; ends only after `close`."""
        async with aclosing(self._session.iterate(self._follow)) as following:
            async for event in following:
                if self.closed:
                    return
                if isinstance(event, ReplayEvent):
                    yield event

    async def ack(self, event: ReplayEvent | int) -> int:
        """Acknowledges everything up to this event, or commit_ts; returns the position.

        The position never moves back. Raises CursorMovedError if another reader of the same name
        has moved the cursor: subscribe anew.
        """
        return await self._session.run(self._acknowledge_event, event)

    async def close(self) -> None:
        """Ends the iteration; one in another task ends within seconds. The cursor stays."""
        self.closed = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
