# Generated from _async/subscription.py by scripts/generate_sync.py; do not edit.
"""Reads events and acknowledges them; `SubscriptionReader` keeps the cursor."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Self

from statehouse._calls.subscription import SubscriptionReader
from statehouse.models.events import ReplayEvent

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse._session.drivers import BlockingSession


class Subscription(SubscriptionReader):
    """A durable reader of events, made by `Statehouse.subscribe`.

    Iterate over it with ``for`` and ``ack`` each event you have handled: after a
    restart it continues after the last acknowledged one. ``with``, or ``close()``, ends
    it; the cursor stays.
    """

    def __init__(
        self, session: BlockingSession, namespace: str, name: str, agent_id: str, prefix: str
    ) -> None:
        super().__init__(namespace, name, agent_id, prefix)
        self._session = session

    def __iter__(self) -> Iterator[ReplayEvent]:
        """The events after the position, as they are committed; ends only after `close`."""
        with closing(self._session.iterate(self._follow)) as following:
            for event in following:
                if self.closed:
                    return
                if isinstance(event, ReplayEvent):
                    yield event

    def ack(self, event: ReplayEvent | int) -> int:
        """Acknowledges everything up to this event, or commit_ts; returns the position.

        The position never moves back. Raises CursorMovedError if another reader of the same name
        has moved the cursor: subscribe anew.
        """
        return self._session.run(self._acknowledge_event, event)

    def close(self) -> None:
        """Ends the iteration; one in another task ends within seconds. The cursor stays."""
        self.closed = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
