"""Runs a chat's steps again, as transactions whose writes include the step's messages."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace as with_fields

from statehouse import AsyncTransaction, Transaction
from statehouse._toolkit.batching import encoded
from statehouse._toolkit.reruns import ATTRIBUTES_KEY, refuse_rerun
from statehouse._values.names import NAMES
from statehouse.integrations.chat.layout import ITEMS, Details
from statehouse.integrations.chat.messages import StoredMessage
from statehouse.integrations.chat.step import BaseStep
from statehouse.models import Attached, Operation, ReplayEvent, Rerun


@contextmanager
def deciding(
    step: BaseStep, chat: tuple[str, str], tx: Transaction | AsyncTransaction, event: ReplayEvent
) -> Iterator[None]:
    """Run a step's block, and give its messages and writes to a rerun's transaction.

    `chat` is the chat's namespace and agent.
    """
    recorded = [row for row in event.operations if _is_message(row, chat)]
    if not recorded:
        raise refuse_rerun(f"it added no message to {chat[1]}")
    with step._uncommitted(tx) as messages:  # noqa: SLF001  # not for applications
        yield
    _put_messages(tx, messages, recorded, event.commit_ts)


def _is_message(operation: Operation, chat: tuple[str, str]) -> bool:
    is_in_chat = (operation.namespace, operation.agent_id) == chat
    return is_in_chat and operation.key.startswith(ITEMS) and not operation.deleted


def _put_messages(
    tx: Transaction | AsyncTransaction,
    messages: list[StoredMessage],
    recorded: list[Operation],
    commit_ts: int,
) -> None:
    """Write messages to the keys of the recorded ones, in order, and the rest to new keys."""
    keys = [row.key for row in recorded]
    keys += [f"{ITEMS}{commit_ts:016}-{n:04}" for n in range(len(keys), len(messages))]
    # Of a message's details, only the places of its bytes belong to its content.
    details = Details.of(recorded[0].attachment)
    for key, message in zip(keys, messages, strict=False):
        attachment = with_fields(details, binary=message.binary).attachment()
        tx.put(recorded[0].agent_id, key, Attached(encoded(message.data)[0], attachment))


def without_tags(run: Rerun, chat: tuple[str, str]) -> Rerun:
    """Omit what the chat object stores about itself with each step."""
    if run.error is not None:
        return run
    diffs = []
    for diff in run.diffs:
        tags = (ATTRIBUTES_KEY, NAMES) if (diff.namespace, diff.agent_id) == chat else ()
        if keys := tuple(change for change in diff.keys if change.key not in tags):
            diffs.append(with_fields(diff, keys=keys))
    return with_fields(run, _diffs=tuple(diffs))
