"""Sessions for the OpenAI Agents SDK, with one agent per session.

The agent is named `openai-agents/<session id>`. Its keys are `item/<order>`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Self, TypeVar

from statehouse import AsyncTransaction, Ownership, StateResult
from statehouse._shared.extras import requires_extra
from statehouse._values.names import NAMES, fit_name, is_shortened
from statehouse.conversations import tag_thread
from statehouse.conversations.content import as_dict, as_text
from statehouse.integrations._base.batching import OPERATIONS_MAX
from statehouse.integrations._base.clients import ClientOrUrl, ClientOwner, Clients
from statehouse.integrations._base.deletion import delete_agent, finish_erasures, schedule_erasure
from statehouse.integrations._base.items import append_items, items_of
from statehouse.integrations._base.locations import one_location

with requires_extra("openai-agents"):
    from agents import TResponseInputItem
    from agents.memory import (
        SessionSettings,
        await_session_mutation,
        coerce_session_settings,
        resolve_session_limit,
    )

Result = TypeVar("Result")

_ACTOR: Final = "openai-agents"
_ITEM_PREFIX: Final = "item/"
_OWNERSHIP: Final = Ownership(
    "OpenAI Agents SDK session",
    keys=[f"{_ITEM_PREFIX}*"],
    advice="fork or roll back the whole agent, or use the session's pop_item/add_items",
)
_REPLACED_ITEMS_MAX: Final = 500
"""Each item needs a delete and a write, and a transaction allows 1,024 operations."""
_CALL_ID_FIELDS: Final = {"function_call": "call_id", "mcp_approval_request": "id"}
_ANSWER_ID_FIELDS: Final = {
    "function_call_output": "call_id",
    "mcp_approval_response": "approval_request_id",
}
_RUN_ITEMS_FIRST_READ: Final = 16


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """The last items of a session, in the form that the SDK's compaction expects."""

    items: list[TResponseInputItem]
    complete: bool
    """Whether these are all the items."""
    replace_suffix: Callable[[int, list[TResponseInputItem]], Awaitable[bool]]
    """Replaces the items from an index onwards, unless the session has changed."""


class StatehouseSession(ClientOwner):
    """A `Session` for `Runner.run(..., session=...)`.

    Every method can raise the client's errors. If a task is cancelled during a write, the write
    finishes before the cancellation propagates.

    Args:
        session_id: The session. Its agent is `openai-agents/<session id>`.
        client: A client or a URL. A client that you pass in is never closed. With a URL, each
            session opens its own connections, so share a client between many sessions.
        session_settings: Its `limit` is the default for `get_items`.
        erase_on_delete: Whether `clear_session`, `pop_item` and compaction also erase the items
            that they remove from history, and from forks of the session.
        metadata: What `find_threads` finds the session by, such as `{"user_id": "u217"}`. If this
            or `tags` is given, the next write replaces the stored metadata and tags.
        tags: Tags to find the session by.
        db_path: Another name for `client`, as in `SQLiteSession`.
        **options: Arguments of `Statehouse`, such as `namespace`. Not allowed with a client.
    """

    def __init__(
        self,
        session_id: str,
        client: ClientOrUrl = None,
        session_settings: SessionSettings | dict[str, Any] | None = None,
        *,
        erase_on_delete: bool = False,
        metadata: Mapping[str, Any] | None = None,
        tags: Sequence[str] | None = None,
        db_path: ClientOrUrl = None,
        **options: Any,
    ) -> None:
        self.session_id = session_id
        self.session_settings = coerce_session_settings(session_settings or {})
        self._clients = Clients(one_location(client=client, db_path=db_path), **options)
        self._agent_id = fit_name(f"openai-agents/{session_id}")
        self._erase_on_delete = erase_on_delete
        self._metadata, self._tags = metadata, tags

    @classmethod
    def from_url(
        cls,
        session_id: str,
        *,
        url: ClientOrUrl,
        create_tables: bool = False,
        engine_kwargs: Any = None,
        **options: Any,
    ) -> Self:
        """Create a session, with the arguments of `SQLAlchemySession.from_url`.

        Args:
            session_id: The session.
            url: A Statehouse URL or a data directory.
            create_tables: Ignored: there are no tables to create.
            engine_kwargs: Ignored: there is no SQL engine to configure.
            **options: The other arguments of the constructor.

        Returns:
            The session.
        """
        return cls(session_id, url, **options)

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        """Read the session's items.

        Args:
            limit: Return only this many of the latest items.

        Returns:
            The items, oldest first.
        """
        limit = resolve_session_limit(limit, self.session_settings)
        if limit is None:
            rows = await self._client.scan_prefix(self._agent_id, _ITEM_PREFIX)
        elif limit > 0:
            rows = await self._client.scan_prefix(
                self._agent_id, _ITEM_PREFIX, limit=limit, reverse=True
            )
            rows.reverse()
        else:
            rows = []
        return items_of(rows)

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        """Append items atomically.

        Args:
            items: The items. More than 1,000 are committed in batches of 1,000.
        """

        async def add() -> None:
            for start in range(0, len(items), OPERATIONS_MAX):
                batch = items[start : start + OPERATIONS_MAX]
                write = partial(self._add, items=batch)
                await self._client.transact(write, actor=_ACTOR)

        await await_session_mutation(add())

    async def pop_item(self) -> TResponseInputItem | None:
        """Remove the last item.

        Returns:
            The item, or None if the session is empty.
        """
        return await await_session_mutation(self._delete(self._pop, "item popped"))

    async def clear_session(self) -> None:
        """Remove all items in one commit."""
        removal = delete_agent(
            self._client,
            self._agent_id,
            erase=self._erase_on_delete,
            actor=_ACTOR,
            reason="session cleared",
        )
        await await_session_mutation(removal)

    # Without these two, OpenAIResponsesCompactionSession clears the session before it adds to it.

    async def _get_compaction_snapshot(self, limit: int, **_: Any) -> _Snapshot | None:
        # A subclass may keep items in another form.
        if limit > _REPLACED_ITEMS_MAX or type(self) is not StatehouseSession:
            return None
        rows = await self._client.scan_prefix(
            self._agent_id, _ITEM_PREFIX, limit=limit + 1, reverse=True
        )
        last = rows[:limit][::-1]
        items = items_of(last)

        async def replace_suffix(start: int, output: list[TResponseInputItem]) -> bool:
            replace = partial(self._replace, rows=last[start:], items=output)
            return await self._delete(replace, "session compacted")

        return _Snapshot(items, len(rows) <= limit, replace_suffix)

    async def _atomic_replace_items(self, items: list[TResponseInputItem]) -> bool:
        snapshot = await self._get_compaction_snapshot(_REPLACED_ITEMS_MAX)
        return bool(snapshot and snapshot.complete and await snapshot.replace_suffix(0, items))

    async def _add(self, tx: AsyncTransaction, items: list[TResponseInputItem]) -> None:
        await append_items(self._client, tx, self._agent_id, _ITEM_PREFIX, items)
        tx.own(self._agent_id, _OWNERSHIP)
        self._tag(tx, is_waiting=await self._waits_after(items))

    async def _waits_after(self, items: list[TResponseInputItem]) -> bool:
        """Return whether a call will lack its answer. Calls can be approved one at a time."""
        calls, answers = _calls_in(items)
        if calls or not answers:
            return bool(calls)
        limit = _RUN_ITEMS_FIRST_READ
        while True:
            earlier = await StatehouseSession.get_items(self, limit)
            if len(earlier) < limit or any(as_dict(item).get("role") == "user" for item in earlier):
                return bool(_calls_in([*earlier, *items])[0])
            limit *= 2

    def _tag(self, tx: AsyncTransaction, is_waiting: bool) -> None:
        if is_shortened(self._agent_id):
            tx.create(self._agent_id, NAMES, {self._agent_id: self.session_id})
        tag_thread(
            tx,
            self._agent_id,
            _ACTOR,
            metadata=self._metadata,
            tags=self._tags,
            status="waiting" if is_waiting else None,
        )

    async def _delete(
        self, change: Callable[[AsyncTransaction], Awaitable[Result]], reason: str
    ) -> Result:
        """Commit a transaction that deletes items, then run the erasures that it scheduled."""
        result = await self._client.transact(change, actor=_ACTOR, reason=reason)
        if self._erase_on_delete:
            await finish_erasures(self._client, self._agent_id, actor=_ACTOR, reason=reason)
        return result

    async def _replace(
        self,
        tx: AsyncTransaction,
        rows: list[StateResult],
        items: list[TResponseInputItem],
    ) -> bool:
        """Replace the items of these rows. Return False if they are no longer the last ones."""
        last = await tx.scan_prefix(self._agent_id, _ITEM_PREFIX, limit=len(rows), reverse=True)
        if not rows or _versions(last[::-1]) != _versions(rows):
            tx.abort()
            return False
        await self._delete_last(tx, rows)
        await self._add(tx, items)
        return True

    async def _pop(self, tx: AsyncTransaction) -> Any:
        last = await tx.scan_prefix(self._agent_id, _ITEM_PREFIX, limit=1, reverse=True)
        if not last:
            tx.abort()
            return None
        (item,) = items_of(last)
        await self._delete_last(tx, last)
        self._tag(tx, is_waiting=False)
        return item

    async def _delete_last(self, tx: AsyncTransaction, rows: list[StateResult]) -> None:
        """Delete the last items of the session."""
        for row in rows:
            tx.delete(self._agent_id, row.key)
        if self._erase_on_delete:
            schedule_erasure(tx, self._agent_id, keys=[row.key for row in rows])


def _calls_in(items: Sequence[Any]) -> tuple[set[str], set[str]]:
    """Return the unanswered calls since the last user message, and the answers to earlier calls.

    The runner stores a tool call together with its output, unless it waits for approval.
    """
    calls, answers = set[str](), set[str]()
    for item in map(as_dict, items):
        kind = as_text(item.get("type"))
        if item.get("role") == "user":
            calls, answers = set(), set()
        elif kind in _CALL_ID_FIELDS:
            calls.add(as_text(item.get(_CALL_ID_FIELDS[kind])))
        elif kind in _ANSWER_ID_FIELDS:
            call_id = as_text(item.get(_ANSWER_ID_FIELDS[kind]))
            if call_id not in calls:
                answers.add(call_id)
            calls.discard(call_id)
    return calls, answers


def _versions(rows: list[StateResult]) -> list[tuple[str, int]]:
    return [(row.key, row.commit_ts) for row in rows]
