"""Recently active agents and runs, and event counts over time."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from statehouse.models.events import ReplayEvent
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class RecentAgent(Model):
    """An agent with its last event, or a folder: what several agents begin with."""

    agent_id: str
    last: ReplayEvent
    """With its first 10 operations on the agent or folder, and without values."""
    agents: int = 0
    """How many a folder has, 1,000 at most; 0: this is an agent, and the rest is about it."""
    is_live: bool = True
    """Whether any of its keys holds a value."""
    events: int = 0
    first_commit_ts: int = 0
    parent_id: str = ""
    """The agent that it was forked from."""


@dataclass(frozen=True, slots=True)
class RecentAgents(Model):
    """Agents and folders, the latest first; give ``next`` as ``before`` for more, None: no more."""

    agents: tuple[RecentAgent, ...]
    next: int | None


@dataclass(frozen=True, slots=True)
class RecentRun(Model):
    """A run with its first and its last event, without their operations."""

    run_id: str
    first: ReplayEvent
    last: ReplayEvent
    agents: tuple[str, ...]
    """The first 10 that it wrote to."""


@dataclass(frozen=True, slots=True)
class RecentRuns(Model):
    """Runs, the latest first; give ``next`` as ``before`` for more, None: there are no more."""

    runs: tuple[RecentRun, ...]
    next: int | None


@dataclass(frozen=True, slots=True)
class Activity(Model):
    """How many events an agent had in each of equal stretches of time."""

    counts: tuple[int, ...]
    points: tuple[int, ...]
    """The last commit_ts before each stretch, and that of the last one."""
    start: datetime | None
    end: datetime | None
    """None: the agent has no events there."""
    events: int
    """All of the agent up to the end."""
