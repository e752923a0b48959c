"""The outcome of running a function again on what a commit saw."""

from dataclasses import KW_ONLY, dataclass
from typing import Any

from statehouse.errors import RerunError
from statehouse.models.diff import Diff
from statehouse.models.events import ReplayEvent


@dataclass(slots=True, repr=False)
class BaseRerun:
    """How far a run was given what the original saw.

    Attributes:
        commit_ts: The commit.
        error: What the function raised, or a RerunError if it could not be given what the commit
            saw.
        unrecorded: What the function read that the commit did not record, as `agent/key` or
            `agent/prefix*`. For a key or a scan, it got the state just before the commit. An effect
            without `arguments` is listed too, because its request may have changed.
        approximate: Its searches among records of which some have since been erased, and its
            effects that were interrupted, as by a timeout.
        live: The effects that really ran, as `agent/effects/run/name`.
    """

    commit_ts: int
    _: KW_ONLY
    error: Exception | None = None
    unrecorded: tuple[str, ...] = ()
    approximate: tuple[str, ...] = ()
    live: tuple[str, ...] = ()

    @property
    def is_exact(self) -> bool:
        """Whether it has no error, and lists nothing as unrecorded, approximate or live."""
        return self.error is None and not (self.unrecorded or self.approximate or self.live)

    @property
    def is_lost(self) -> bool:
        """Whether it failed because a value that it needs was erased or trimmed."""
        return isinstance(self.error, RerunError) and self.error.is_lost

    def _mark_lines(self) -> list[str]:
        marks = {"unrecorded": self.unrecorded, "approximate": self.approximate, "live": self.live}
        return [f"  {kind}: {', '.join(names)}" for kind, names in marks.items() if names]


@dataclass(slots=True, repr=False, kw_only=True)
class Rerun(BaseRerun):
    """One commit, decided again. Print it to see its differences or its error.

    After an error, `result` and `diffs` raise it, so a failure never looks like "no change".

    Attributes:
        event: The commit, with its writes to all namespaces, its `ranges`, and its `reads` outside
            those. None if it cannot be read.
    """

    event: ReplayEvent | Any = None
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
        verdict = " unsure" if self.unrecorded or self.approximate else " unchanged"
        title = f"commit {self.commit_ts}:{'' if lines else verdict}"
        return "\n".join([title, *lines, *self._mark_lines()])
