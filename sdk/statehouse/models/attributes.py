"""The attributes of agents, and the agents that are found by them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from statehouse.models.state import Model

ATTRIBUTES_KEY: Final = ".statehouse/attributes"
"""Erasing this key erases an agent's attributes, and nothing else."""

Attributes = Mapping[str, str | Sequence[str]]
"""Attribute names, each with one value or several."""

SortKey = int | datetime
"""An integer from 0 to 2**63 - 1. An aware datetime stands for its microseconds since 1970."""


@dataclass(frozen=True, slots=True)
class FoundAgent(Model):
    """A result of `find_agents`.

    Attributes:
        agent_id: The agent.
        attributes: The values of each of its attributes.
        sort_key: Its place in the order; by default the time of `commit_ts`, in microseconds.
        commit_ts: The commit that last set or updated its attributes.
        committed_at: The time of that commit.
        cursor: Pass it to `find_agents` to continue after this agent.
    """

    agent_id: str
    attributes: dict[str, list[str]]
    sort_key: int
    commit_ts: int
    committed_at: datetime
    cursor: str


@dataclass(frozen=True, slots=True)
class AttributeHistory(Model):
    """A result of `attribute_history`.

    Attributes:
        agent_id: The agent.
        values: The values that it ever had of the requested names, the most recent first: up to 32
            of each name, and any others that were searched for. All, if only it was examined.
        last: Its attributes now, or else the last ones that it had.
        removed: Whether the agent is removed now.
    """

    agent_id: str
    values: dict[str, list[str]]
    last: dict[str, list[str]]
    removed: bool


@dataclass(frozen=True, slots=True)
class DeletedThread(Model):
    """A result of `activity.deleted_threads`.

    Attributes:
        agent_id: The thread's agent. The id may have been used again.
        deleted_at: The commit that removed the agent, or its attribute `framework`.
        values: The values that the agent had until then of the requested names, up to 32 of each.
        last: Its attributes just before that commit.
        last_written_at: When those were written.
        removed: Whether the agent is removed now.
    """

    agent_id: str
    deleted_at: int
    values: dict[str, list[str]]
    last: dict[str, list[str]]
    last_written_at: datetime
    removed: bool
