"""The outcome of running a function again on what a commit saw."""

from dataclasses import dataclass
from typing import Any

from statehouse.models.diff import Diff
from statehouse.models.events import ReplayEvent


@dataclass(slots=True, repr=False)
class Rerun:
    """One commit, decided again. Print it to see its differences or its error.

    Attributes:
        commit_ts: The commit.
        event: The commit, with its writes to all namespaces, its `ranges`, and its `reads` outside
            those. None if it cannot be read.
        error: What the function raised, or a RerunError if it could not be given what the commit
            saw. `result` and `diffs` then raise it, so a failure never looks like "no change".
        unrecorded: What the function read that the commit did not record, as `agent/key` or
            `agent/prefix*`. For a key or a scan, it got the state just before the commit.
        approximate: Its searches, as `agent/prefix*`, among records of which some have since been
            erased. They returned recorded hits at their ranks, but the scores may differ.
    """

    commit_ts: int
    event: ReplayEvent | Any = None
    error: Exception | None = None
    unrecorded: tuple[str, ...] = ()
    approximate: tuple[str, ...] = ()
    _result: Any = None
    _diffs: tuple[Diff, ...] = ()

    @property
    def result(self) -> Any:
        """What the function returned."""
        if self.error is not None:
            raise self.error
        return self._result

    @property
    def diffs(self) -> tuple[Diff, ...]:
        """For each agent that would differ: its state after the commit, and after this run."""
        if self.error is not None:
            raise self.error
        return self._diffs

    def __repr__(self) -> str:
        if self.error is not None:
            return f"commit {self.commit_ts}: {type(self.error).__name__}: {self.error}"
        lines = [f"  {diff.agent_id}: {line}" for diff in self._diffs for line in diff.lines()]
        return "\n".join([f"commit {self.commit_ts}:{'' if lines else ' unchanged'}", *lines])
