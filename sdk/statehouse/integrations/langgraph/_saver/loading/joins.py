"""Corrects a join that a checkpoint shows as complete although it never triggered its node.

LangGraph adds to a join's set in place, so a save that lags can store branches that arrived in a
later step. When those run again, the set does not change, and the join never triggers: not in this
turn, and not in any later one. A right checkpoint lists a complete join in `updated_channels`, so
a wrong one is recognized with certainty. `versions_seen` then tells which branches had arrived.
"""

import logging
from collections.abc import Mapping
from typing import Any

from langgraph.checkpoint.base import CheckpointTuple

from statehouse.integrations.langgraph._format.layout import JOIN, START

_logger = logging.getLogger("statehouse")


def with_true_joins(saved: CheckpointTuple, *, starts_run: bool) -> CheckpointTuple:
    """Return a checkpoint from which each join triggers when its last branch arrives."""
    checkpoint: Any = saved.checkpoint
    for name in _stuck_joins(checkpoint):
        # A node that only `Send` starts leaves no version, so nothing shows when it last ran.
        seen = checkpoint["versions_seen"]
        if all(seen.get(branch) != {} for branch in _branches_of(name)):
            checkpoint, outcome = _corrected(checkpoint, name), "This run corrects that"
        else:
            outcome = f"This run skips it too; continue with Command(goto={_target_of(name)!r})"
        if starts_run:
            thread = saved.config["configurable"]["thread_id"]
            problem = "thread %r was saved with a join that would never run its node %r. %s"
            _logger.warning(problem, thread, _target_of(name), outcome)
    return saved if checkpoint is saved.checkpoint else saved._replace(checkpoint=checkpoint)


def _stuck_joins(checkpoint: Mapping[str, Any]) -> list[str]:
    updated = checkpoint.get("updated_channels")
    if updated is None:
        return []
    # The join of a deferred node is a pair, and triggers at the end of the run in any case.
    return [
        name
        for name, value in checkpoint["channel_values"].items()
        if name.startswith(JOIN) and name not in updated and value == _branches_of(name)
    ]


def _corrected(checkpoint: dict[str, Any], join: str) -> dict[str, Any]:
    seen, branches = checkpoint["versions_seen"], _branches_of(join)
    last_triggered = _step_of(seen.get(_target_of(join), {}).get(join, 0))
    turn_began = _step_of(checkpoint["channel_versions"].get(START, 0))
    # If all branches have run since it last triggered, it was skipped. Then only this turn counts.
    for since in (last_triggered, turn_began):
        arrived = {branch for branch in branches if _has_run(seen.get(branch, {}), since)}
        if arrived != branches:
            return checkpoint | {"channel_values": checkpoint["channel_values"] | {join: arrived}}
    return checkpoint | {"updated_channels": [*checkpoint["updated_channels"], join]}


def _has_run(seen_triggers: Mapping[str, Any], since: int) -> bool:
    return any(_step_of(version) >= since for version in seen_triggers.values())


def _step_of(version: object) -> int:
    """Return a version's counter, which all channels of a graph share."""
    return int(str(version).partition(".")[0])


def _branches_of(join: str) -> set[str]:
    """Return the nodes that a channel such as `join:price+stock:send` waits for."""
    return set(join.split(":")[1].split("+"))


def _target_of(join: str) -> str:
    return join.rpartition(":")[2]
