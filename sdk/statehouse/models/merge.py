"""Merges two agents key by key, against the states that both contain."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from statehouse.errors import MergeConflict
from statehouse.models.diff import ABSENT
from statehouse.models.state import Model, value_to_dict

Word = Literal["source", "target", "error", "union"]

Resolver = Callable[[str, Any, Any, Any], Any]
"""``resolve(key, base, ours, theirs)`` returns the value; ours is the target's.

ABSENT means that the key does not exist, in the arguments and in the result.
"""

Choice = Word | Resolver
Strategy = Choice | Mapping[str, Choice]
"""One choice for all conflicts, or one for each prefix of keys; the longest prefix counts."""


@dataclass(frozen=True, slots=True)
class MergedKey(Model):
    """A key that the merge writes, or deletes if the value is ABSENT.

    how: ``source`` if only the source changed it; for a conflict ``chosen source``, ``union`` or
    ``resolved``.
    """

    key: str
    value: Any
    how: str

    def to_dict(self) -> dict[str, Any]:
        """key, how, deleted, and the value if there is one."""
        deleted = self.value is ABSENT
        facts = {"key": self.key, "how": self.how, "deleted": deleted}
        return facts if deleted else facts | value_to_dict(self.value)


@dataclass(frozen=True, slots=True)
class Merge(Model):
    """What a merge of source into target wrote, or would write.

    base_agent_id at base_ts is the last state that both had in common; source_ts and target_ts are
    the points that were merged. commit_ts None: nothing was committed, for a dry run, or because
    there was nothing to bring over. conflicts is empty but in a dry run.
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

    def to_dict(self) -> dict[str, Any]:
        """All fields by name; a value that is not there is left out."""
        conflicts = [conflict_to_dict(conflict) for conflict in self.conflicts]
        return Model.to_dict(self) | {"conflicts": conflicts}


def conflict_to_dict(conflict: MergeConflict) -> dict[str, Any]:
    """key, and base, source and target where the key exists."""
    sides = {"base": conflict.base, "source": conflict.source, "target": conflict.target}
    told = {name: value_to_dict(value) for name, value in sides.items() if value is not ABSENT}
    return {"key": conflict.key} | told
