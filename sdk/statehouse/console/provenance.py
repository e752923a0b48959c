"""Cuts an explanation down to what a person can take in: two steps back, each commit once. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from statehouse import ExplainedCommit, Explanation

DEPTH_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class Reason:
    """A commit that led to a value, and how."""

    commit: ExplainedCommit
    depth: int
    how: str
    is_repeated: bool
    """It stands above already, with what led to it."""


def reasons(why: Explanation) -> list[Reason]:
    """The commit that set the value, and below each commit what it had read or was caused by."""
    found: list[Reason] = []
    told: set[int] = set()

    def tell(commit: ExplainedCommit, depth: int, how: str) -> None:
        found.append(Reason(commit, depth, how, commit.commit_ts in told))
        if commit.commit_ts in told or depth == DEPTH_MAX:
            return
        told.add(commit.commit_ts)
        causes = {cause.commit_ts: ["caused by"] for cause in why.causes_of(commit)}
        for read, made in why.reads_of(commit):
            if made is not None and made.commit_ts != commit.commit_ts:
                # Without a version, the node has hidden which key it was.
                what = f"{read.key} v{read.version}" if read.version else "what you may not see"
                causes.setdefault(made.commit_ts, []).append(f"read {what}")
        for commit_ts, ways in causes.items():
            tell(why.commits[commit_ts], depth + 1, ", ".join(ways))

    if why.root is not None:
        tell(why.root, 0, "")
    return found
