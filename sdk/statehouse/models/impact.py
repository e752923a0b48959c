"""Who wrote a version of a key, and who read it."""

from dataclasses import dataclass
from datetime import datetime

from statehouse.conversations.model import Step
from statehouse.models.events import Metadata, Read
from statehouse.models.state import Model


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
    """

    namespace: str
    agent_id: str
    commit_ts: int
    committed_at: datetime
    metadata: Metadata
    keys: tuple[str, ...]
    steps: tuple[Step, ...] = ()
    read: Read | None = None


@dataclass(frozen=True, slots=True)
class Impact(Model):
    """One page of the commits that read a version of a key.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that owns the key.
        key: The key.
        version: The version. Pass it when you read the next page.
        commit_ts: The commit that wrote its value, or 0 if retention removed that version.
        readers: The commits that read it, oldest first.
        next: The value for `after` that reads the next page, which may be empty. None on the last.
        trimmed: Whether retention removed history in this page's range, so that readers may be
            missing.
        served_at: The latest commit when the page was read.
    """

    namespace: str
    agent_id: str
    key: str
    version: int
    commit_ts: int
    readers: tuple[AgentCommit, ...]
    next: int | None
    trimmed: bool
    served_at: int
