"""Keeps the next step's edits out of a checkpoint.

LangGraph gives `put` the run's live objects, and goes on while it saves. The next step may then
edit them in place, as LangGraph itself does with a join's set. So while that step can be running,
only a new version says that a channel has changed, as in PostgresSaver. Otherwise the values are
compared, which also stores an edit that a node did not return.
"""

from collections.abc import Mapping
from dataclasses import replace

from statehouse.integrations.langgraph._format.layout import (
    ends_run,
    is_step_of_run,
)
from statehouse.integrations.langgraph._runtime import context
from statehouse.integrations.langgraph._saver.checkpoint import Checkpoint
from statehouse.integrations.langgraph._saver.transcripts import is_transcript


def without_later_edits(config: context.Config, new: Checkpoint) -> Checkpoint:
    """Return the checkpoint with the channels that must keep their parent's value."""
    if not _may_be_running(config, new):
        return new
    versions = new.versions
    kept = frozenset(
        (name, versions[name])
        for name, value in new.values.items()
        if name in versions and name not in new.changed and not is_transcript(value)
    )
    return replace(new, kept=kept)


def _may_be_running(config: context.Config, new: Checkpoint) -> bool:
    """Return whether a step after this checkpoint may have begun, or may begin during the put."""
    if not context.is_run(config) or new.metadata.get("source") == "update":
        return False
    # Even under "sync", LangGraph does not wait for a run's first checkpoint.
    if not is_step_of_run(new.metadata):
        return True
    # Under "exit", a checkpoint that has a next step is saved after that step has failed or asked.
    return context.durability_of(config) != "sync" and not ends_run(new.content)


def with_corrected_joins(new: Checkpoint, joins: Mapping[str, frozenset[str]]) -> Checkpoint:
    """Return a run's first checkpoint with the joins that its load has corrected, as they were."""
    unchanged = {name: set(joins[name]) for name in joins if name not in new.changed}
    return replace(new.with_values(new.values | unchanged), changed={*new.changed, *unchanged})
