"""Merge strategies and results."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from statehouse.errors import MergeConflict
from statehouse.models.diff import ABSENT
from statehouse.models.state import Model, value_to_dict

StrategyName = Literal["source", "target", "error", "union"]

Resolver = Callable[[str, Any, Any, Any], Any]
"""``resolve(key, base, ours, theirs)`` returns the value; ours is the target's.

ABSENT means that the key does not exist, in the arguments and in the result.
"""

Choice = StrategyName | Resolver
Strategy = Choice | Mapping[str, Choice]
"""One choice for all conflicts, or one per key prefix. The longest matching prefix wins."""


@dataclass(frozen=True, slots=True)
class MergedKey(Model):
    """A key that a merge writes or deletes.

    Attributes:
        key: The key.
        value: Its new value, or `ABSENT` if it is deleted.
        resolution: `source` if only the source changed it. For a conflict, `chosen source`, `union`
            or `resolved`.
    """

    key: str
    value: Any
    resolution: str

    def to_dict(self) -> dict[str, Any]:
        """Return `key`, `resolution` and `deleted`, and the value if there is one."""
        deleted = self.value is ABSENT
        result = {"key": self.key, "resolution": self.resolution, "deleted": deleted}
        return result if deleted else result | value_to_dict(self.value)


@dataclass(frozen=True, slots=True)
class Merge(Model):
    """What a merge wrote, or would write in a dry run.

    Attributes:
        source: The agent that was merged from.
        target: The agent that was merged into.
        base_agent_id: The agent of the merge base: the target in a first merge, then the source.
        base_ts: The commit_ts of the merge base.
        source_ts: The point of the source that was merged.
        target_ts: The point of the target that it was merged into.
        written: The keys written or deleted in the target.
        conflicts: The unresolved conflicts. Empty except in a dry run.
        commit_ts: The merge commit, or None for a dry run or if there was nothing to merge.
        too_large: In a dry run, why the same merge would raise `TooLargeError`. Otherwise empty.
    """

    source: str
    target: str
    base_agent_id: str
    base_ts: int
    source_ts: int
    target_ts: int
    written: tuple[MergedKey, ...]
    conflicts: tuple[MergeConflict, ...]
    commit_ts: int | None
    too_large: str = ""

    def to_dict(self) -> dict[str, Any]:
        """Return the merge as a JSON-compatible dict, omitting absent values."""
        conflicts = [conflict_to_dict(conflict) for conflict in self.conflicts]
        return Model.to_dict(self) | {"conflicts": conflicts}


def conflict_to_dict(conflict: MergeConflict) -> dict[str, Any]:
    """Return `key`, and `base`, `source` and `target` where the key exists."""
    sides = {"base": conflict.base, "source": conflict.source, "target": conflict.target}
    values = {name: value_to_dict(value) for name, value in sides.items() if value is not ABSENT}
    return {"key": conflict.key} | values
