"""Streams a search for texts, without gaps or duplicates. No error quotes a text."""

from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, suppress
from typing import Any, cast

from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls import cluster
from statehouse._client.session.methods import is_stale
from statehouse._client.session.nodes import READER_IDLE_TIMEOUT_S
from statehouse._client.session.session import Session
from statehouse._client.session.streams import STREAM_S_MAX
from statehouse._client.transport.failure import FailedAttempt
from statehouse._client.transport.idle_timeouts import IdleTimeouts
from statehouse._client.wire.attributes import found_agent
from statehouse.errors import InvalidRequestError
from statehouse.models.text_matches import (
    AgentMatches,
    TextMatch,
    TextMatches,
    TextPlace,
    Unsearchable,
)


def checked_texts(texts: str | Iterable[str]) -> list[str]:
    """Return one text or several as a list. The node checks their number and sizes."""
    try:
        listed = [texts] if isinstance(texts, str) else list(texts)
        "".join(listed).encode()
    except (TypeError, UnicodeEncodeError):
        raise InvalidRequestError("texts must be strings without unpaired surrogates") from None
    return listed


def checked_cursor(cursor: str | None) -> bytes:
    """Decode `TextMatches.cursor`."""
    try:
        return bytes.fromhex(cursor or "")
    except (TypeError, ValueError):
        raise InvalidRequestError("the cursor is not from an earlier page of this search") from None


class _Position:
    """How far a search has been read."""

    has_more = False
    """Whether the search goes on after a stream has ended."""

    def __init__(self, request: state.FindTextRequest) -> None:
        self._request = request
        self._agent_id = ""

    def next_request(self) -> state.FindTextRequest:
        return self._request

    def resume_point(self) -> bytes:
        return self._request.cursor

    def describe(self) -> str:
        return f"the search in {self._agent_id!r}" if self._agent_id else "the search"

    def _advance(self, response: state.FindTextResponse) -> None:
        if response.cursor:
            self._request.cursor, self._agent_id = response.cursor, response.agent_id


class _SearchPosition(_Position):
    """How far a search for the places with a text has been read."""

    _is_limited = False

    def new_items(self, response: state.FindTextResponse) -> Iterable[TextMatches]:
        self._advance(response)
        self._is_limited |= response.is_limited
        rows = response.matches
        page = TextMatches(
            tuple(_match(row) for row in rows if row.texts),
            tuple(_unsearchable(row) for row in rows if row.is_opaque or row.has_embedded_data),
            response.searched,
            self._is_limited,
            self._request.cursor.hex(),
        )
        return (page,)


class _AgentsPosition(_Position):
    """How far a search for agents has been read. The node ends each stream after a few matches."""

    has_more = True

    def new_items(self, response: state.FindTextResponse) -> Iterable[AgentMatches]:
        is_keepalive = not response.cursor
        if is_keepalive:
            return ()
        page = response.agents
        self._advance(response)
        self.has_more = not page.is_last
        agents = tuple(map(found_agent, page.agents))
        return (AgentMatches(agents, tuple(page.ranks), page.searched, page.sort_key),)


def pages(session: Session, request: state.FindTextRequest) -> AsyncGenerator[Iterable[Any], None]:
    """Yield a page for each message."""
    return session.resume("FindText", _SearchPosition(request), stale=is_stale(request))


async def pages_from_follower(
    session: Session, request: state.FindTextRequest
) -> AsyncGenerator[Iterable[Any], None]:
    """Like `pages`, but try each follower first. The next node continues where one has failed."""
    position = _AgentsPosition(request) if request.HasField("agents") else _SearchPosition(request)
    await cluster.epoch(session)  # Pins the client, so that no node of another cluster can answer.
    status = await cluster.any_status(session)
    request.allow_follower = True
    for member in status.members:
        if member.client_address and member.name != status.leader_name:
            with suppress(FailedAttempt):
                route = await session.membership.route_to(member.client_address)
                async with aclosing(_pages_at(session, route, position)) as batches:
                    async for batch in batches:
                        yield batch
                return
    request.allow_follower = False
    while True:
        batches = session.resume("FindText", position, stale=is_stale(request))
        async with aclosing(batches):
            async for batch in batches:
                yield batch
        if not position.has_more:
            return


async def _pages_at(
    session: Session, route: str, position: _SearchPosition | _AgentsPosition
) -> AsyncGenerator[Iterable[Any], None]:
    """Search on one node. Raises FailedAttempt once an attempt there makes no progress."""
    idle_timeouts = IdleTimeouts(READER_IDLE_TIMEOUT_S, READER_IDLE_TIMEOUT_S)
    while True:
        request = position.next_request()
        cursor = position.resume_point()
        # An open stream keeps the files of erased values on the node's disk, so each is short.
        stream = session.stream("FindText", route, request, STREAM_S_MAX, idle_timeouts)
        try:
            async with aclosing(stream):
                async for response in stream:
                    yield position.new_items(response)
        except FailedAttempt:
            if position.resume_point() == cursor:
                raise
        else:
            if not position.has_more:
                return


def _match(row: state.TextMatch) -> TextMatch:
    place = state.TextPlace.Name(row.place).removeprefix("TEXT_PLACE_").lower()
    return TextMatch(
        # The node keeps cursors and rules in agents whose names no client can use.
        "" if row.agent_id.startswith("\0") else row.agent_id,
        row.key,
        row.version,
        row.commit_ts,
        cast("TextPlace", place),
        tuple(row.texts),
        row.is_current,
        row.is_inherited,
        cast("Any", row.note),
        tuple(row.written_keys),
    )


def _unsearchable(row: state.TextMatch) -> Unsearchable:
    return Unsearchable(
        row.agent_id,
        row.key,
        row.version,
        row.commit_ts,
        "opaque" if row.is_opaque else "embedded",
        row.is_current,
        row.is_inherited,
    )
