"""Builds the `reason` metadata of the saver's commits.

The saver marks its reasons to outlast an erasure, so they name only what comes from the graph's
code: nodes and exception classes. Error messages and interrupts may contain user data, and stay in
values.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from statehouse.integrations.langgraph._format.layout import (
    BRANCH,
    ERROR,
    INTERRUPT,
    SENDS,
    node_of_path,
)

_REASON_CHARS_MAX: Final = 300
_SOURCES: Final = ("input", "loop", "update", "fork")


def of_checkpoint(checkpoint: Mapping[str, Any], metadata: Mapping[str, Any]) -> str:
    """Describe a checkpoint, such as `loop step 3, next: tools`."""
    values = checkpoint["channel_values"]
    nodes = [name.removeprefix(BRANCH) for name in values if name.startswith(BRANCH)]
    sends = values.get(SENDS)
    for send in sends if isinstance(sends, list) else ():
        # A model may have chosen the target, so it is named only if it is known to be a node.
        node = getattr(send, "node", None)
        nodes.append(str(node) if node in checkpoint.get("versions_seen", ()) else "Send")
    # Whoever calls `put` chooses the metadata, and a run's config fills the gaps in it.
    source, step = metadata.get("source"), metadata.get("step")
    reason = source if isinstance(source, str) and source in _SOURCES else "checkpoint"
    if isinstance(step, int):
        reason += f" step {step}"
    if nodes:
        reason += f", next: {', '.join(dict.fromkeys(nodes))}"
    return reason[:_REASON_CHARS_MAX]


def with_tasks(task_reasons: Sequence[str], checkpoint_reason: str) -> str:
    """Describe a checkpoint that is committed with the results of its tasks."""
    tasks = "; ".join(dict.fromkeys(task_reasons))[:_REASON_CHARS_MAX]
    return f"{tasks}; {checkpoint_reason}" if tasks else checkpoint_reason


def of_writes(writes: Sequence[tuple[str, Any]], task_path: str) -> str:
    """Describe a task's result, such as `node pay failed: KeyError`."""
    node = node_of_path(task_path)[:_REASON_CHARS_MAX]
    subject, values = f"node {node}" if node else "task", dict(writes)
    if ERROR in values:
        error = values[ERROR]
        kind = f": {type(error).__name__}" if isinstance(error, BaseException) else ""
        return f"{subject} failed{kind}"
    return f"{subject} interrupted" if INTERRUPT in values else f"{subject} completed"
