"""Reads a thread's chat history: what its user wrote and was shown, one page at a time.

The history is derived from the steps, not from the state, because a step keeps the messages that
it added after a later one has summarized or trimmed them. `answers.py` decides which of a
step's messages belong to it. This module does the paging.

A page has a number of messages, but a decoder reads a number of steps. So we read batches of steps
backwards until they have enough messages. A cursor names the batch to begin with, and the message
within it that the previous page began with.

Each page is read from the current state, and never at a cursor's commit. A cursor comes back from a
browser, and that commit could lead to a deleted thread of another user that had the same id.
"""

from __future__ import annotations

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, get_args

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._chat_history.entries import EntryRules, HistoryEntry, entries_of
from statehouse.conversations._decoding.decoders import Decoder, decoder_of
from statehouse.conversations._decoding.source import Source
from statehouse.conversations._decoding.tagging import framework_in
from statehouse.conversations._settings.answer_tools import read_answer_tools
from statehouse.conversations._threads.detection import detect
from statehouse.conversations._threads.reading import check_positive
from statehouse.conversations.model import (
    ChatHistory,
    HistoryExtra,
    HistoryGap,
    HistoryMessage,
    Step,
)
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    TrimmedError,
)

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_BATCH_STEPS_MIN: Final = 16
_BATCH_STEPS_MAX: Final = 256


@for_both_clients
async def chat_history(
    client: AsyncStatehouse,
    agent_id: str,
    *,
    limit: int = 50,
    before: str | None = None,
    include: Collection[HistoryExtra] = (),
) -> ChatHistory:
    """Read a thread's latest turns: what its user sent, and what each run returned.

    An answer is the last message of the state when its run has finished, or a call of an answer
    tool that ran. Drafts, blocked answers and the notes of other agents are left out. Turns stay
    after summarization has removed them from the state, but not after `update_state` has cleared
    the chat. Where a turn cannot be shown, as with structured output, the page has a gap. Texts
    that were streamed before an answer leave none.

    This does not check whose thread it is.

    Args:
        client: The client.
        agent_id: The thread's agent. For LangGraph, that is its `thread_id`.
        limit: The most messages to return. Each gap counts too.
        before: The `earlier` of a page, to read the one before it. That is empty if the chat has
            been cleared since.
        include: What to add, although the user may not have seen it: `interrupt` for the questions
            and replies of interrupts, `intermediate` for the assistant's other messages,
            `abandoned` for the turns that an edit, a regeneration or a concurrent run has left
            behind, and `trimmed` for the likely turns among messages whose runs are gone.

    Returns:
        One page, oldest message first.

    Raises:
        NotFoundError: There is no such thread.
        InvalidRequestError: `limit` is less than 1, `before` is not a page's `earlier`, or
            `include` has an unknown value.
    """
    if limit is None:
        raise InvalidRequestError("limit must be at least 1, got None")
    check_positive(limit=limit)
    extras = _checked_extras(include)
    cursor = None if before is None else _Cursor.decode(before)
    latest: Any = await client.as_of(None, agent_id)
    source = Source(client=client, agent_id=agent_id, commit_ts=latest.commit_ts)
    decoder = await _decoder_of(source)
    if cursor is not None and await _is_cleared_after(source, decoder, cursor):
        return _page_of([], earlier=None)
    rules = EntryRules(answer_tools=await _answer_tools(client, decoder), include=extras)

    steps: list[Step] = []
    batches_by_step: dict[str, str | None] = {}
    batch = cursor.batch if cursor else None
    # A simple LangGraph turn has three checkpoints for its two messages.
    batch_size = min(max(2 * limit, _BATCH_STEPS_MIN), _BATCH_STEPS_MAX)
    while True:
        page = await decoder.read_history(
            source,
            batch_size,
            batch,
            with_abandoned="abandoned" in extras,
            with_subgraphs=bool(rules.answer_tools or extras & {"interrupt", "intermediate"}),
        )
        batch_steps = page.all_steps
        steps[:0] = batch_steps
        batches_by_step.update((step.id, batch) for step in batch_steps)
        entries, is_from_start = entries_of(steps, rules, has_earlier=page.earlier is not None)
        if cursor is not None:
            entries = cursor.entries_before(entries)
        # One entry more than the page shows that there is a previous page.
        if is_from_start or len(entries) > limit:
            break
        batch = page.earlier

    earlier = None
    if len(entries) > limit:
        entries = entries[-limit:]
        first = entries[0]
        earlier = _Cursor(
            batch=batches_by_step[first.turn.steps[-1].id],
            position=first.position,
            commit_ts=first.commit_ts,
            read_at=source.commit_ts,
        ).encode()
    return _page_of(entries, earlier)


def _checked_extras(include: Collection[HistoryExtra]) -> frozenset[HistoryExtra]:
    known = get_args(HistoryExtra)
    is_list = isinstance(include, Collection) and not isinstance(include, str)
    if not is_list or any(name not in known for name in include):
        raise InvalidRequestError(f"include is {include!r}; pass a list with any of {known}")
    return frozenset(include)


async def _decoder_of(source: Source) -> Decoder:
    """Return a thread's decoder, from its attributes if possible: `detect` lists all subgraphs."""
    request = source.client.get_attributes(source.agent_id, at=source.commit_ts)
    decoder = decoder_of(framework_in(await request))
    if decoder is None:
        decoder, _paths = await detect(source)
    if decoder is None:
        raise NotFoundError(f"there is no thread, session or chat {source.agent_id!r}")
    return decoder


async def _is_cleared_after(source: Source, decoder: Decoder, cursor: _Cursor) -> bool:
    """Look for a clearing among the steps since a cursor's page, which its own batches precede."""
    if cursor.batch is None or not await _may_have_changed(source, since=cursor.read_at):
        return False
    batch = None
    while True:
        page = await decoder.read_history(
            source, _BATCH_STEPS_MIN, batch, with_abandoned=False, with_subgraphs=False
        )
        if any(step.clears_chat and step.commit_ts > cursor.commit_ts for step in page.steps):
            return True
        if page.earlier is None or any(step.commit_ts <= cursor.read_at for step in page.steps):
            return False
        batch = page.earlier


async def _may_have_changed(source: Source, since: int) -> bool:
    if since >= source.commit_ts:
        return False
    events = source.client.replay(
        source.agent_id, since + 1, source.commit_ts, limit=1, preview_bytes=0
    )
    try:
        return bool([event async for event in events])
    except TrimmedError:
        return True


async def _answer_tools(client: AsyncStatehouse, decoder: Decoder) -> frozenset[str] | None:
    """Return the tools whose calls the user is shown, or None if the caller may not know them."""
    if not decoder.records_approvals:
        return frozenset()
    try:
        return await read_answer_tools(client) or frozenset()
    except PermissionDeniedError:
        return None


def _page_of(entries: Sequence[HistoryEntry], earlier: str | None) -> ChatHistory:
    messages = []
    gaps: list[HistoryGap] = []
    open_gaps: list[HistoryGap] = []  # Those since the last message.
    for entry in entries:
        if isinstance(entry.content, HistoryMessage):
            messages.append(entry.content)
            gaps += [replace(gap, before=entry.content.id) for gap in open_gaps]
            open_gaps.clear()
        elif entry.content not in open_gaps:
            open_gaps.append(entry.content)
    return ChatHistory(messages=tuple(messages), gaps=(*gaps, *open_gaps), earlier=earlier)


@dataclass(frozen=True, slots=True)
class _Cursor:
    """Where a page begins.

    Attributes:
        batch: The decoder's cursor of the batch with the end of the first entry's turn. None is
            the latest batch.
        position: The `position` of the first entry.
        commit_ts: Its `commit_ts`.
        read_at: The commit_ts at which the page was read. Nothing had cleared it by then.
    """

    batch: str | None
    position: str
    commit_ts: int
    read_at: int

    def encode(self) -> str:
        text = json.dumps([self.batch, self.position, self.commit_ts, self.read_at])
        return urlsafe_b64encode(text.encode()).decode()

    @classmethod
    def decode(cls, text: str) -> _Cursor:
        try:
            fields = json.loads(urlsafe_b64decode(text))
        except (TypeError, ValueError, RecursionError):
            fields = None
        match fields:
            case [None | str() as batch, str(position), int(commit_ts), int(read_at)]:
                if read_at >= 0 and (batch is None or batch.isprintable()):
                    return cls(batch, position, commit_ts, read_at)
        raise InvalidRequestError("the cursor is malformed; pass a page's `earlier`, or None")

    def entries_before(self, entries: list[HistoryEntry]) -> list[HistoryEntry]:
        """Return the entries that precede the page."""
        for index, entry in enumerate(entries):
            if entry.position == self.position:
                return entries[:index]
        # The page's first entry is on a batch that we have yet to read, or it has been abandoned
        # or erased since.
        return [entry for entry in entries if entry.commit_ts < self.commit_ts]
