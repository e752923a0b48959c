"""Builds the ancestry of forks and merges."""

from datetime import UTC, datetime

from statehouse._merge.ancestry import (
    Ancestry,
    State,
)
from statehouse.models.history import ForkPoint, Label, Lineage

TIMESTAMP = datetime(2026, 1, 1, tzinfo=UTC)


def label(name, commit_ts):
    return Label(name, commit_ts, 1, commit_ts + 1, TIMESTAMP)


def ancestry(agent_id, at, *forks, **merged):
    """Build an ancestry from (parent, point) forks and merged agents with their points."""
    points, child = [], agent_id
    for parent_id, commit_ts in forks:
        points.append(ForkPoint(child, parent_id, commit_ts, commit_ts + 1))
        child = parent_id
    labels = [label(f"merged/{name}", point) for name, point in merged.items()]
    return Ancestry(State(agent_id, at), Lineage(agent_id, tuple(points), ()), labels)
