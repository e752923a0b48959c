"""Recently active agents and runs, and event counts over time."""

from dataclasses import dataclass
from datetime import datetime

from statehouse.models.events import ReplayEvent
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class RecentAgent(Model):
    """A recently active agent, or a group of agents that share a name prefix.

    Attributes:
        agent_id: The agent's name, or the group's prefix.
        last: The latest event, with its first 10 operations on the agent or group, without values.
        agents: The size of the group, capped at 1,000. It is 0 for a single agent; only then do the
            remaining fields apply.
        is_live: Whether any of the agent's keys has a value.
        events: The number of its events.
        first_commit_ts: Its first commit.
        parent_id: The agent that it was forked from, or empty.
    """

    agent_id: str
    last: ReplayEvent
    agents: int = 0
    is_live: bool = True
    events: int = 0
    first_commit_ts: int = 0
    parent_id: str = ""


@dataclass(frozen=True, slots=True)
class RecentAgents(Model):
    """One page of recently active agents.

    Attributes:
        agents: Agents and groups, latest first, and those of one commit by name.
        next: Pass it as `before` to get the next page. None on the last page. It is a commit_ts,
            or a text if the page ends among the agents of one commit.
    """

    agents: tuple[RecentAgent, ...]
    next: int | str | None


@dataclass(frozen=True, slots=True)
class RecentRun(Model):
    """A summary of one run.

    Attributes:
        run_id: The run's id.
        first: Its first event, without operations.
        last: Its last event, without operations.
        agents: The first 10 agents that it wrote to.
    """

    run_id: str
    first: ReplayEvent
    last: ReplayEvent
    agents: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RecentRuns(Model):
    """One page of recent runs.

    Attributes:
        runs: The runs, latest first.
        next: Pass it as `before` to get the next page. None on the last page.
    """

    runs: tuple[RecentRun, ...]
    next: int | None


@dataclass(frozen=True, slots=True)
class Activity(Model):
    """A histogram of an agent's events over time buckets of equal length.

    Attributes:
        counts: The number of events in each bucket.
        points: The last commit_ts before each bucket, followed by the last one of the final bucket.
        start: The start of the first bucket, or None if there are no events.
        end: The end of the last bucket, or None if there are no events.
        events: The agent's total number of events up to the end.
    """

    counts: tuple[int, ...]
    points: tuple[int, ...]
    start: datetime | None
    end: datetime | None
    events: int
