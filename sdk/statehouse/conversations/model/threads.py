"""A thread as its user and a list show it."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal

from statehouse.conversations.model.messages import (
    Part,
    PlaceholderReason,
    ToolCall,
)
from statehouse.conversations.users import User, users_of

GapReason = Literal[
    PlaceholderReason, "input", "no_answer", "unfinished", "interrupt", "unconfirmed"
]
HistoryKind = Literal["question", "answer", "interrupt", "intermediate", "trimmed"]
HistoryExtra = Literal["interrupt", "intermediate", "abandoned", "trimmed"]


@dataclass(frozen=True, slots=True)
class HistoryMessage(Part):
    """A message that a user wrote or was shown.

    Attributes:
        id: The framework's id for it, or else one that is derived from where it is stored. An
            edited question has the same id as its original if the application reused that.
        role: `user` or `assistant`.
        text: The text, as the framework gives it. In the user's, other content is named in
            brackets, such as `[image]`. Empty for a `tool_call` or a `value`.
        created_at: When it was written, in UTC. None if only the state still has the message.
        commit_ts: The commit that stored it.
        images: The URLs of its images. They are untrusted.
        tool_call: The call, if the assistant answered through one of the answer tools. Its
            arguments may have internal fields, so render only those that are for the user.
        is_abandoned: Whether the thread did not continue from it, as after a regeneration.
        kind: `question` or `answer`, or else the value of `include` that added it.
        author: The agent or node that wrote it, if that is stored. Empty for a question.
        value: The question or the reply of an interrupt, if that is not a string.
    """

    id: str
    role: Literal["user", "assistant"]
    text: str
    created_at: datetime | None
    commit_ts: int
    kind: HistoryKind
    images: tuple[str, ...] = field(default=(), repr=False)
    tool_call: ToolCall | None = None
    is_abandoned: bool = False
    author: str = ""
    value: Any = None


@dataclass(frozen=True, slots=True)
class HistoryGap(Part):
    """A place in a chat history at which messages may be missing.

    Attributes:
        reason: `no_answer` if a run finished without a text, as with structured output;
            `unfinished` if it wrote something and did not finish; `interrupt` for a dialogue
            through one; `input` if the input was not just one user message; `unconfirmed` for a
            tool call that may have reached the user. Messages may also be `trimmed` by retention
            or pruning, `erased`, `encrypted`, `malformed` or `unsupported`.
        before: The id of the page's message that follows it, or None if none does.
        checkpoint_id: For the first five reasons, the LangGraph checkpoint whose state has what is
            missing.
        commit_ts: For the same reasons, the commit at which to `read` it, in any framework.
    """

    reason: GapReason
    before: str | None = None
    checkpoint_id: str | None = None
    commit_ts: int | None = None


@dataclass(frozen=True, slots=True)
class ChatHistory(Part):
    """One page of what a thread's user wrote and was shown.

    Attributes:
        messages: The messages, oldest first.
        gaps: Where messages may be missing from this page.
        earlier: The value for `before` that reads the previous page, or None on the first page.
    """

    messages: tuple[HistoryMessage, ...]
    gaps: tuple[HistoryGap, ...]
    earlier: str | None


@dataclass(frozen=True, slots=True)
class Thread(Part):
    """A thread or session that `find_threads` found.

    Attributes:
        agent_id: Its agent.
        thread_id: The framework's own id of the thread, session or conversation.
        framework: Such as `langgraph`.
        status: `waiting` for a human, `failed`, or None. Only the lists of the console and of
            `statehousectl threads` also work out which threads are `unfinished`.
        metadata: The application's scalar metadata as text, with all values of each name. What is
            not indexed may be missing, unless a filter asked for it. The value of a credential is
            `<redacted>`.
        tags: The application's tags.
        last_activity: When it was last written. For an import, that is usually in its source.
        cursor: Pass this to `find_threads` for the threads after this one.
    """

    agent_id: str
    thread_id: str
    framework: str
    status: Literal["waiting", "failed", "unfinished"] | None
    metadata: dict[str, tuple[str, ...]]
    tags: tuple[str, ...]
    last_activity: datetime
    cursor: str = ""

    @property
    def users(self) -> tuple[User, ...]:
        """Whose it is, by `STATEHOUSE_USER_METADATA`: none, one, or several if it is shared."""
        return users_of(self.metadata)

    @property
    def graphs(self) -> tuple[str, ...]:
        """The names of the graphs that ran in it, as far as its metadata has them.

        LangGraph's server sets `graph_id`, and `create_agent(name=...)` sets `lc_agent_name`.
        The name of a subagent does not count.
        """
        return self.metadata.get("graph_id") or self.metadata.get("lc_agent_name", ())

    def to_dict(self) -> dict[str, Any]:
        """Return all fields and the ids of `users`, JSON-compatible, with an ISO 8601 time."""
        metadata = {name: list(values) for name, values in self.metadata.items()}
        users = [user.id for user in self.users]
        return Part.to_dict(self) | {"metadata": metadata, "users": users}
