"""Finds the messages that had left a thread's state before a step ran.

A request is compared with the state, so a message that a summary has replaced is in neither. The
steps of the page show recent removals. Older ones are found by comparing checkpoints, and the work
for that is bounded: of a long thread, the first and the last checkpoints are compared one by one,
and the stretch between them only by its two ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from statehouse._toolkit.both_clients import for_both_clients
from statehouse.conversations._decoding.source import Source
from statehouse.conversations.model import Conversation, Message, Placeholder, Step
from statehouse.errors import NotFoundError, TrimmedError
from statehouse.integrations.langgraph._decoder.changes import Change, MessageChannel
from statehouse.integrations.langgraph._decoder.files import is_deep_agent
from statehouse.integrations.langgraph._decoder.graph import Checkpoint, GraphReader
from statehouse.integrations.langgraph._decoder.requests import steps_by_end
from statehouse.integrations.langgraph._decoder.state import message_channel

if TYPE_CHECKING:
    from statehouse import AsyncStatehouse

_CHECKPOINTS_MAX: Final = 5000
"""How far to go back. Only their records are read, which is cheap."""
_FIRST_CHECKPOINTS: Final = 50
_LAST_CHECKPOINTS: Final = 150


class History(NamedTuple):
    """How a list of messages changed, oldest first, and whether those are all its changes."""

    changes: Sequence[Change] = ()
    is_complete: bool = True


class Removals(NamedTuple):
    """The messages that left the state, in that order, and whether those are all of them."""

    messages: Sequence[Message] = ()
    is_complete: bool = True


@for_both_clients
async def history_before(client: AsyncStatehouse, page: Conversation) -> History:
    """Read how a graph's messages changed before a page of its steps."""
    if page.earlier is None:
        return History()
    reader = GraphReader(Source(client, page.agent_id, page.commit_ts), page.path)
    with suppress(NotFoundError, TrimmedError):
        (last,) = await reader.checkpoints([(page.earlier, page.commit_ts)])
        if not last.loss:
            return await _history_of(reader, await reader.ancestry(last, _CHECKPOINTS_MAX))
    return History(is_complete=False)


async def _history_of(reader: GraphReader, checkpoints: Sequence[Checkpoint]) -> History:
    name = await message_channel(reader, checkpoints[-1])

    def channel() -> MessageChannel:
        return MessageChannel(reader, name, trusts_writes=is_deep_agent(checkpoints[-1]))

    if len(checkpoints) <= _FIRST_CHECKPOINTS + _LAST_CHECKPOINTS:
        changes = await channel().changes(list(pairwise(checkpoints)))
        return History(changes, is_complete=not checkpoints[0].loss)
    first, last = checkpoints[:_FIRST_CHECKPOINTS], checkpoints[-_LAST_CHECKPOINTS:]
    changes = [
        *await channel().changes(list(pairwise(first))),
        Change(await channel().messages(first[-1]), await channel().messages(last[0])),
        *await channel().changes(list(pairwise(last))),
    ]
    return History(changes, is_complete=False)


def removed_before(step: Step, page_steps: Sequence[Step], earlier: History) -> Removals:
    """Return what had left the state before one of a page's steps, or of their subgraphs, ran."""
    changes, is_complete = list(earlier.changes), earlier.is_complete
    outer_changes = list(earlier.changes)
    for other in steps_by_end(page_steps):
        # With `durability="exit"` a step is a whole run, which may remove and then call a model.
        may_come_first = other is not step or not step.is_task
        if may_come_first and other.path in ("", step.path):
            changes.append(Change(list(other.removed), list(other.messages)))
            if other.path == page_steps[0].path:
                outer_changes.append(changes[-1])
        if other is step:
            break

    removed: dict[object, Message] = {}
    for change in changes:
        if any(isinstance(message.text, Placeholder) for message in (*change.old, *change.new)):
            is_complete = False
            continue
        for message in change.new:
            removed.pop(message.id, None)  # It is back.
        for message in _removed_by(change):
            removed[message.id or id(message)] = message
    # If only a subgraph removed a message, the outermost graph still has it. The request was
    # compared with that graph's messages too, so it is listed as `not sent` already.
    if step.path and page_steps and not page_steps[0].path:
        for message_id in _ids_after(outer_changes):
            removed.pop(message_id, None)
    return Removals([item for item in removed.values() if not item.is_internal], is_complete)


def _ids_after(changes: Iterable[Change]) -> set[str]:
    """Return the ids of the messages that some changes added and did not remove again."""
    ids: set[str] = set()
    for change in changes:
        ids -= {message.id for message in change.old}
        ids |= {message.id for message in change.new}
    return ids


def _removed_by(change: Change) -> list[Message]:
    """Return the old messages that were neither kept, nor edited, nor written again."""
    kept_ids = {item.id for item in change.old} & {item.id for item in change.new} - {""}
    old = [item for item in change.old if item.id not in kept_ids]
    new = [item for item in change.new if item.id not in kept_ids]
    # Some clients send the whole conversation with each question, and its messages get new ids.
    # A single message that comes again, such as "Yes.", is rather a new one.
    rewritten = Counter(map(_content_of, old)) & Counter(map(_content_of, new))
    if rewritten.total() == 1 and all(item.id for item in old):
        return old
    removed = []
    for message in reversed(old):
        if rewritten[_content_of(message)]:
            rewritten[_content_of(message)] -= 1
        else:
            removed.append(message)
    return removed[::-1]


def _content_of(message: Message) -> tuple[str, str]:
    return message.role, message.text
