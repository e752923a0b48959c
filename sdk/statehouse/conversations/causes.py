"""Orders the memories behind an answer by how likely each is to have caused a mistake."""

from contextlib import aclosing, suppress
from typing import Any, Final

from statehouse import ABSENT
from statehouse.conversations.clients import Client, each, for_both_clients, resolved
from statehouse.conversations.model import AgentCommit, Step
from statehouse.conversations.reading import read as read_conversation
from statehouse.errors import NotFoundError, PermissionDeniedError, TrimmedError
from statehouse.models.events import Read

MEMORIES_COMPARED_MAX: Final = 200
"""The number of reads whose history is worth fetching for one answer."""

_VERSIONS_COMPARED_MAX: Final = 100
_QUESTION_LOOKBACK_STEPS: Final = 16


def priority(read: Read, *, is_changed: bool, runs_ago: int = 0) -> tuple[bool, int, int]:
    """Return a sort key: changed memories first, then those of the latest run, by search rank.

    A memory that was requested by name counts as a first result.
    """
    return not is_changed, runs_ago, max(read.rank, 1)


@for_both_clients
async def replaced_value(client: Client, read: Read) -> Any:
    """Return the last different value that a key had before the version that was read, or ABSENT.

    A version that repeats its value, such as a backfill of vectors, neither is nor hides a change.
    """
    if read.version < 2 or not read.commit_ts:
        return ABSENT
    versions = client.with_options(namespace=read.namespace).history(
        read.agent_id,
        read.key,
        reverse=True,
        after_version=read.version + 1,
        limit=_VERSIONS_COMPARED_MAX,
    )
    value = ABSENT
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        async with aclosing(each(versions)) as stream:
            async for row in stream:
                if row.erased or row.trimmed:
                    break
                if row.version == read.version:
                    if row.commit_ts != read.commit_ts:  # The agent's name has been reused.
                        break
                    value = row.value if row.exists else ABSENT
                elif row.exists and row.value != value:
                    return row.value
    return ABSENT


@for_both_clients
async def question_before(client: Client, commit: AgentCommit) -> str:
    """Return the text of the user's last message before a commit's step, or "" if there is none."""
    if not commit.steps:
        return ""
    step = commit.steps[-1]
    scoped: Any = client.with_options(namespace=commit.namespace)
    with suppress(NotFoundError, PermissionDeniedError, TrimmedError):
        page = await resolved(
            read_conversation(
                scoped,
                commit.agent_id,
                applied_at(step),
                path=step.path or None,
                limit=_QUESTION_LOOKBACK_STEPS,
            )
        )
        messages = [message for earlier in page.steps for message in earlier.messages]
        if any(item.role != "user" for item in step.messages):
            # What the user said after the step's own work did not lead to it.
            while messages and (messages[-1].role, messages[-1].step_id) == ("user", step.id):
                messages.pop()
        return next((item.text for item in messages[::-1] if item.role == "user" and item.text), "")
    return ""


def applied_at(step: Step) -> int:
    """Return the first commit whose state includes the result of a step."""
    return max(step.commit_ts, step.resume.commit_ts if step.resume else 0)
