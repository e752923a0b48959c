"""Continues from a join that a checkpoint shows as complete although it never triggered its node.

LangGraph adds to a join's set in place, so a save that lags can store branches that arrived in a
later step. When those run again, the set does not change, and the join does not trigger until a new
input has cleared it. A right checkpoint lists a complete join in `updated_channels`.

- If `versions_seen` proves which branches had arrived, the join gets only those.
- Otherwise it must not run early, so it stays until the run has ended. From then on it is an
  ordinary pending step: a resume runs it, and a new input drops it.
"""

import logging
from collections.abc import Mapping
from typing import Any, Final

from langgraph.checkpoint.base import CheckpointTuple

from statehouse.integrations.langgraph._format.layout import JOIN, START, GraphKeys, ends_run
from statehouse.integrations.langgraph._runtime.fences import FencedRun

_NEVER: Final = -1

_logger = logging.getLogger("statehouse")


def with_true_joins(saved: CheckpointTuple, run: FencedRun | None) -> CheckpointTuple:
    """Return the checkpoint to continue from, and tell the run what its next one must store."""
    for join in _stuck_joins(saved.checkpoint):
        checkpoint: Any = dict(saved.checkpoint)
        graph, arrived = GraphKeys.of(saved.config), _arrived(checkpoint, join)
        if arrived is not None:
            checkpoint["channel_values"] = checkpoint["channel_values"] | {join: set(arrived)}
            if run:
                run.true_joins.setdefault(graph, {})[join] = arrived
                _warn(graph, join, "This run corrects that")
        elif ends_run(checkpoint):
            checkpoint["updated_channels"] = [*checkpoint["updated_channels"], join]
        elif run:
            _warn(graph, join, "This run skips it. When it has ended, invoke(None) runs that node")
        saved = saved._replace(checkpoint=checkpoint)
    return saved


def _warn(graph: GraphKeys, join: str, outcome: str) -> None:
    problem = "thread %r was saved with a join that would never run its node %r. %s"
    _logger.warning(problem, graph.thread, _target_of(join), outcome)


def _stuck_joins(checkpoint: Mapping[str, Any]) -> list[str]:
    updated = checkpoint.get("updated_channels")
    if updated is None:
        return []
    # The join of a deferred node is a pair, and triggers at the end of the run in any case.
    return [
        name
        for name, value in checkpoint["channel_values"].items()
        if name.startswith(JOIN) and name not in updated and value == _branches_of(name)
        if not _is_replaced(checkpoint, name)
    ]


def _is_replaced(checkpoint: Mapping[str, Any], join: str) -> bool:
    """Return whether the join's node has since run in a graph that lacks the join."""
    seen = checkpoint["versions_seen"].get(_target_of(join), {})
    version = checkpoint["channel_versions"][join]
    return _last_run(seen) >= _step_of(version) and seen.get(join) != version


def _arrived(checkpoint: Mapping[str, Any], join: str) -> frozenset[str] | None:
    """Return the branches that have run since the join last triggered, or None if unsure."""
    seen, branches = checkpoint["versions_seen"], _branches_of(join)
    seen_by_target = seen.get(_target_of(join), {})
    has_other_triggers = bool(seen_by_target.keys() - {join})
    is_started_by_send = any(seen.get(branch) == {} for branch in branches)
    if has_other_triggers or is_started_by_send:
        return None
    last_runs = {branch: _last_run(seen.get(branch, {})) for branch in branches}
    last_triggered = _step_of(seen_by_target.get(join, 0))
    arrived = frozenset(branch for branch in branches if last_runs[branch] >= last_triggered)
    # A new input marks the tasks that it drops as if they had run.
    turn_began = _step_of(checkpoint["channel_versions"].get(START, 0))
    may_be_dropped = any(last_runs[branch] < turn_began for branch in arrived)
    was_skipped = arrived == branches
    return None if may_be_dropped or was_skipped else arrived


def _last_run(seen_triggers: Mapping[str, Any]) -> int:
    return max(map(_step_of, seen_triggers.values()), default=_NEVER)


def _step_of(version: object) -> int:
    """Return a version's counter, which all channels of a graph share."""
    return int(str(version).partition(".")[0])


def _branches_of(join: str) -> set[str]:
    """Return the nodes that a channel such as `join:price+stock:send` waits for."""
    return set(join.split(":")[1].split("+"))


def _target_of(join: str) -> str:
    return join.rpartition(":")[2]
