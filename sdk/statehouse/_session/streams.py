"""Resumes long streams after failures."""

from __future__ import annotations

import time
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final, Protocol

from statehouse._transport import status_codes
from statehouse._transport.failure import FailedAttempt

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterable

    from statehouse._session.session import Session


STREAM_S_MAX: Final = 20.0
"""A stream is reopened after this long, at another node if this one has sent nothing.

gRPC's keepalive notices a node that is gone, but not one that no longer answers.
"""


class StreamPosition(Protocol):
    """How far a stream has been read."""

    def next_request(self) -> Any | None:
        """The request for the remaining items; None if there are none."""

    def new_items(self, response: Any) -> Iterable[Any] | None:
        """The items of a message that were not delivered before; moves the position past them."""


async def resume_stream(
    session: Session,
    name: str,
    position: StreamPosition,
    *,
    stale: bool,
    follow: bool = False,
    attempt: Callable[..., AsyncGenerator[Any, None]] | None = None,
) -> AsyncGenerator[Iterable[Any], None]:
    """Does what `Session.resume` promises; attempt: makes one in another way than `stream`."""
    attempt = attempt or session.stream
    retry = session.retry_state(name)
    while (request := position.next_request()) is not None:
        address = await session.choose_node(retry, leader=not stale)
        timeout_s = min(retry.time_left_s(time.monotonic()), STREAM_S_MAX)
        answered = False
        try:
            async with aclosing(attempt(name, address, request, timeout_s)) as responses:
                async for response in responses:
                    if not answered:
                        session.note_success(address, as_leader=not stale)
                        answered = True
                    await session.refresh_members(address)
                    items = position.new_items(response)
                    if items is not None:
                        yield items
            if not follow:
                return
            # It stops, and another cluster may be there when it is back.
            session.doubt(address)
            raise status_codes.stream_ended(address)
        except FailedAttempt as failure:
            if answered:
                # The stream worked until now, so the client's timeout starts anew.
                retry = session.retry_state(name)
                if failure.timed_out:
                    continue
            session.note_failure(address, failure)
            await session.pause_or_raise(retry, failure)
