"""Commits as part of a conversation, and what their metadata says."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from typing import Final

from statehouse.conversations.model.conversation import (
    Step,
)
from statehouse.conversations.model.messages import (
    Message,
    Part,
)
from statehouse.models.events import Metadata, Read
from statehouse.models.state import Model

STORE_WRITES: Final = "store_writes"
"""In a step's `extra` metadata: the commit_ts of its store writes, separated by spaces."""

CALLING_THREAD: Final = "calling_thread_id"
"""In the `extra` metadata of a subagent's commit: the thread that called the subagent."""

UNRECORDED: Final = "provenance.unrecorded"
"""In a store write's `extra` metadata: it may be based on reads that could not be recorded."""

THREAD_DELETED: Final = "thread deleted"
"""The reason of the commits that delete a thread."""
IMPORT_REASON: Final = "import"
"""The reason of an importer's commits, which have no recorded reads."""

ASSIGNMENT_REASON: Final = "assign users"
"""The reason of the commits that give a stored thread its users. They are not its activity."""


@dataclass(frozen=True, slots=True)
class DecodedCommit(Part):
    """A commit of a framework integration, decoded into steps.

    Attributes:
        framework: The framework.
        keys: The keys of the commit that belong to the integration.
        steps: The steps that it recorded; none if it is only bookkeeping. LangGraph commits a
            node's result and then the checkpoint that applies it, and both commits have that step.
    """

    framework: str
    keys: tuple[str, ...]
    steps: tuple[Step, ...]


@dataclass(frozen=True, slots=True)
class AgentCommit(Model):
    """A commit, as a point in the history of the agent that it belongs to.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The thread or session, if the commit wrote to one. Otherwise an agent that it
            wrote to.
        commit_ts: The commit's sequence number.
        committed_at: The time of the commit.
        metadata: The metadata that the client supplied.
        keys: The keys that it wrote in that agent.
        steps: The steps that it recorded, if a framework integration made it.
        read: In an `Impact`, what it read. The agent may be a fork that inherited the version.
        answer: In an `Impact`, the answer that followed in its turn, as in `chat_history`. If an
            answer tool sent it, its `name` is the tool, and its `text` has the arguments.
        other_agents: The namespace and id of each other agent whose keys it wrote, as far as the
            caller may read them.
        login: The authenticated user, or empty if the node did not require authentication.
    """

    namespace: str
    agent_id: str
    commit_ts: int
    committed_at: datetime
    metadata: Metadata
    keys: tuple[str, ...]
    steps: tuple[Step, ...] = ()
    read: Read | None = None
    answer: Message | None = None
    other_agents: tuple[tuple[str, str], ...] = ()
    login: str = ""
