"""Moves the cursor of a subscription."""

import logging
import math
import time
from collections.abc import AsyncGenerator, Iterable
from datetime import timedelta
from typing import Any, Final, Self

from statehouse import errors
from statehouse._client.calls import history, replay
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.session.session import Session
from statehouse._client.wire import requests
from statehouse.models.events import CursorChange, ReplayEvent
from statehouse.models.leases import HeldLease

IDLE_MOVE_INTERVAL_S: Final = 600.0
"""How often a subscription without events moves its cursor.

Each move is a commit, which other idle subscribers then follow. Retention keeps the last hour
anyway, so more frequent moves would free nothing.
"""
FIRST_IDLE_MOVE_S: Final = 10.0
"""The first move comes sooner, so that a subscriber that runs only briefly makes one too."""

_log = logging.getLogger("statehouse")


class SubscriptionReader:
    """A subscription's cursor, shared by the synchronous and asyncio clients.

    Attributes:
        namespace: The subscribed namespace.
        name: The cursor's name.
        agent_id: The subscribed agent, or empty for all agents.
        prefix: The subscribed key prefix.
        position: All events in scope up to this commit_ts are acknowledged.
        version: The version of the cursor's record.
        closed: Whether the subscription is closed.
    """

    _last_move: BaseTransaction | None = None
    _idle_move: BaseTransaction | None = None
    """The move that `_follow_progress` has sent, until its outcome is known."""

    def __init__(
        self,
        namespace: str,
        name: str,
        agent_id: str,
        prefix: str,
        claims: tuple[HeldLease, ...] = (),
    ) -> None:
        self.namespace = namespace
        self._claims = claims
        self.name = requests.checked_name(name, "name")
        self.agent_id = requests.checked_name(agent_id, "agent_id", empty=True)
        self.prefix = requests.checked_name(prefix, "prefix", empty=True)
        self.position = 0
        self.version = 0
        self.closed = False
        self._idle_move_due_s = time.monotonic() + FIRST_IDLE_MOVE_S
        self._last_event_s = -math.inf
        self._timeout_s = math.inf
        self._watch_options: dict[str, Any] = {}

    def _set_options(
        self, timeout: float | timedelta | None, with_before: bool, preview_bytes: int | None
    ) -> None:
        """Check and keep the options of the watch, before the cursor is created."""
        if timeout is not None:
            self._timeout_s = requests.checked_wait_s(timeout)
        if preview_bytes is not None:
            requests.checked_number(preview_bytes, "preview_bytes")
        self._watch_options = {"with_before": with_before, "preview_bytes": preview_bytes}

    def _position_for(self, event: ReplayEvent | int) -> int | None:
        """Return the position that acknowledges an event, or None if it is already acknowledged."""
        position = event.commit_ts if isinstance(event, ReplayEvent) else event
        requests.checked_number(position, "the commit_ts to acknowledge")
        return position if position > self.position else None

    def _change_to(self, position: int) -> CursorChange:
        """Return the system record that moves the cursor to this position."""
        return CursorChange(self.name, position, self.agent_id, self.prefix)

    def _set_position(self, position: int, version: int) -> None:
        """Record that one of this subscriber's commits moved the cursor."""
        if version > self.version:
            self.position, self.version = position, version

    def __repr__(self) -> str:
        scope = f"{self.agent_id or 'all agents'} {self.prefix}".strip()
        return f"<{type(self).__name__} {self.name!r} of {scope}: through {self.position}>"

    async def _start(self, session: Session, start: int | None) -> Self:
        """Load the cursor, or create it if it does not exist."""
        if start is not None:
            requests.checked_number(start, "start")
        while True:
            cursor = await history.cursor(session, self.namespace, self.name)
            if cursor.exists:
                self._check_scope(cursor.agent_id, cursor.prefix)
                self.position, self.version = cursor.position, cursor.version
                return self
            position = start
            if position is None:
                position = (await history.now(session, self.namespace)).commit_ts
            try:
                await self._move(session, position, cursor.version)
                return self
            except errors.ConflictError:
                continue

    async def _acknowledge_event(self, session: Session, event: ReplayEvent | int) -> int:
        await self._settle(session, self._last_move)
        # A repeated acknowledgement may come from another thread while the loop sends an idle move.
        if self._position_for(event) is not None:
            await self._settle_idle_move(session)
        position = self._position_for(event)
        if position is not None:
            await self._move(session, position, self.version)
        return self.position

    def _is_idle_move_due(self, commit_ts: int) -> bool:
        # The last move was a commit too. Following that one would keep a quiet cluster writing.
        return commit_ts > self.position + 1 and time.monotonic() >= self._idle_move_due_s

    async def _follow_progress(self, session: Session, commit_ts: int) -> None:
        """Move the cursor past commits outside its scope, which it would keep from retention."""
        self._idle_move_due_s = time.monotonic() + IDLE_MOVE_INTERVAL_S
        try:
            await self._settle_idle_move(session)
            await self._adopt_idle_move(session, commit_ts)
            self._idle_move = self._transaction_to(max(commit_ts, self.position))
            await self._send(session, self._idle_move)
            self._idle_move = None
        except errors.StatehouseError as error:
            # The application did not ask for this write, so its failure must not end its loop.
            _log.warning("could not advance the idle cursor %r, will retry: %s", self.name, error)

    async def _adopt_idle_move(self, session: Session, empty_through_ts: int) -> None:
        """Accept another subscriber's move if it ended within commits that this one found empty.

        During a deployment, the old and the new process both make idle moves.
        """
        cursor = await history.cursor(session, self.namespace, self.name)
        if cursor.exists and self.position <= cursor.position <= empty_through_ts:
            self._check_scope(cursor.agent_id, cursor.prefix)
            self._set_position(cursor.position, cursor.version)

    def _note_event(self) -> bool:
        """Record that an event has arrived, and return whether a quiet period preceded it."""
        previous_s, self._last_event_s = self._last_event_s, time.monotonic()
        # No subscriber makes an idle move in a shorter pause, so a busy one need not look for any.
        return self._last_event_s - previous_s >= FIRST_IDLE_MOVE_S / 2

    async def _refresh_before(self, session: Session, commit_ts: int) -> None:
        """Learn of another subscriber's idle move, which would fail the next acknowledgement."""
        try:
            await self._adopt_idle_move(session, commit_ts - 1)
        except errors.StatehouseError as error:
            # The event can still be delivered, because its acknowledgement checks the cursor.
            _log.warning("could not read the cursor %r: %s", self.name, error)

    async def _settle_idle_move(self, session: Session) -> None:
        await self._settle(session, self._idle_move)
        self._idle_move = None

    async def _settle(self, session: Session, move: BaseTransaction | None) -> None:
        """Learn whether a move was committed, because the next one needs the cursor's version."""
        if move is None or not move._is_in_doubt():
            return
        try:
            await self._send(session, move)
        except errors.OutcomeUnknownError as error:
            if not error.is_final:
                raise
            # The next commit decides: it is rejected if the cursor did move.

    async def _move(self, session: Session, position: int, version: int) -> None:
        self.version = version
        self._last_move = self._transaction_to(position)
        await self._send(session, self._last_move)

    def _transaction_to(self, position: int) -> BaseTransaction:
        tx = BaseTransaction(self.namespace, None, None, self._claims)
        tx._acknowledge(self, self._change_to(position))
        return tx

    async def _send(self, session: Session, tx: BaseTransaction) -> None:
        description = f"advancing cursor {self.name!r}"
        await committed(session, tx, description, "acknowledge again to learn the outcome")

    def _follow(self, session: Session) -> AsyncGenerator[Iterable[Any], None]:
        if self.closed:
            raise errors.StatehouseError(f"subscription {self.name!r} is closed; subscribe again")
        request = requests.watch(
            self.namespace,
            self.agent_id,
            self.prefix,
            self.position,
            stale=False,
            **self._watch_options,
        )
        return replay.events(session, request, progress=True, timeout_s=self._timeout_s)

    def _check_scope(self, agent_id: str, prefix: str) -> None:
        if (agent_id, prefix) != (self.agent_id, self.prefix):
            raise errors.InvalidRequestError(
                f"cursor {self.name!r} belongs to agent {agent_id!r}, prefix {prefix!r}, not agent"
                f" {self.agent_id!r}, prefix {self.prefix!r}; use another name, or delete it"
            )


async def delete_cursor(session: Session, tx: BaseTransaction, name: str) -> int:
    """Delete a cursor and return the deletion's commit_ts, or raise NotFoundError."""
    cursor = await history.cursor(session, tx.namespace, name)
    if not cursor.exists:
        raise errors.NotFoundError(
            f"namespace {tx.namespace!r} has no cursor {name!r}; list its cursors"
        )
    tx._buffer_system_change("", CursorChange(name, 0, deleted=True), if_version=cursor.version)
    return await committed(session, tx, f"the deletion of cursor {name!r}", "check cursors.list()")
