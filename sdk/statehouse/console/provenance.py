"""Reduce an explanation to a short list: two levels deep, each commit expanded once. No I/O."""

from dataclasses import dataclass
from typing import Final

from statehouse.models import ExplainedCommit, Explanation, Read

DEPTH_MAX: Final = 2
_RELATIONS_SHOWN: Final = 8


@dataclass(frozen=True, slots=True)
class Cause:
    """A commit that contributed to a value, and how."""

    commit: ExplainedCommit
    depth: int
    relation: str
    is_repeated: bool
    """Whether the commit was already expanded earlier in the list."""
    agent: tuple[str, str] | None
    """The namespace and id of an agent that it wrote to, unless the user may read none."""

    @property
    def without_writer(self) -> dict[str, list[str]]:
        """The keys that it read and that lead to no commit, as `absent` or `trimmed` ones."""
        keys: dict[str, list[str]] = {}
        for read in self.commit.reads:
            if not read.commit_ts:
                keys.setdefault("trimmed" if read.version else "absent", []).append(read.key)
        return keys


def list_causes(explanation: Explanation) -> list[Cause]:
    """List the commit that set the value and, depth first, those it read or was caused by."""
    entries: list[Cause] = []
    expanded: set[int] = set()

    def add(
        commit: ExplainedCommit, depth: int, relation: str, key: Read | Explanation | None
    ) -> None:
        # A write that the node has redacted has no namespace.
        target = key or next((item for item in commit.operations if item.namespace), None)
        agent = (target.namespace, target.agent_id) if target else None
        entries.append(Cause(commit, depth, relation, commit.commit_ts in expanded, agent))
        if commit.commit_ts in expanded or depth == DEPTH_MAX:
            return
        expanded.add(commit.commit_ts)
        causes = {cause.commit_ts: ["caused by"] for cause in explanation.causes_of(commit)}
        reads: dict[int, Read] = {}
        for read, writer in explanation.reads_of(commit):
            if writer is not None and writer.commit_ts != commit.commit_ts:
                # A read without a version is one whose key the node has redacted.
                name = f"{read.key} v{read.version}" if read.version else "a redacted key"
                causes.setdefault(writer.commit_ts, []).append(f"read {name}")
                if read.version:
                    reads.setdefault(writer.commit_ts, read)
        for commit_ts, relations in causes.items():
            add(explanation.commits[commit_ts], depth + 1, _listed(relations), reads.get(commit_ts))

    if explanation.root is not None:
        add(explanation.root, 0, "", explanation)
    return entries


def _listed(relations: list[str]) -> str:
    """Join the first relations. A scan reads up to 100 keys, which the commit's panel lists."""
    others = len(relations) - _RELATIONS_SHOWN
    return ", ".join(relations[:_RELATIONS_SHOWN]) + (f", and {others} more" if others > 0 else "")
