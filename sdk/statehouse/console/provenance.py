"""Reduce an explanation to a short list: two levels deep, each commit expanded once. No I/O."""

from dataclasses import dataclass
from typing import Final

from statehouse.models import ExplainedCommit, Explanation

DEPTH_MAX: Final = 2


@dataclass(frozen=True, slots=True)
class Cause:
    """A commit that contributed to a value, and how."""

    commit: ExplainedCommit
    depth: int
    relation: str
    is_repeated: bool
    """Whether the commit was already expanded earlier in the list."""


def list_causes(explanation: Explanation) -> list[Cause]:
    """List the commit that set the value and, depth first, those it read or was caused by."""
    entries: list[Cause] = []
    expanded: set[int] = set()

    def add(commit: ExplainedCommit, depth: int, relation: str) -> None:
        entries.append(Cause(commit, depth, relation, commit.commit_ts in expanded))
        if commit.commit_ts in expanded or depth == DEPTH_MAX:
            return
        expanded.add(commit.commit_ts)
        causes = {cause.commit_ts: ["caused by"] for cause in explanation.causes_of(commit)}
        for read, writer in explanation.reads_of(commit):
            if writer is not None and writer.commit_ts != commit.commit_ts:
                # A read without a version is one whose key the node has redacted.
                target = f"{read.key} v{read.version}" if read.version else "a redacted key"
                causes.setdefault(writer.commit_ts, []).append(f"read {target}")
        for commit_ts, relations in causes.items():
            add(explanation.commits[commit_ts], depth + 1, ", ".join(relations))

    if explanation.root is not None:
        add(explanation.root, 0, "")
    return entries
