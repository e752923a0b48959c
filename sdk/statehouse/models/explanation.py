"""Explains why a key has its value: the commits that led to it, as data and as a tree."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from statehouse.formatting import VALUE_WIDTH_MAX, format_ts, format_value_summary, one_line
from statehouse.models.events import Metadata, Operation, Read, ReadRange, format_metadata
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class ExplainedCommit(Model):
    """One commit that led to a value; distance counts the steps from the commit that set it.

    Operations on the explained key have their value, and so have those that led to it; a long one
    of these is a `Preview`. In all others it is None. reads: also the first 100 keys of each list
    in ranges.
    """

    commit_ts: int
    committed_at: datetime
    txn_id: str
    metadata: Metadata
    operations: tuple[Operation, ...]
    reads: tuple[Read, ...]
    distance: int
    ranges: tuple[ReadRange, ...] = ()
    trimmed: bool = False
    """By a rule of retention, nothing else is known of it any more."""

    def to_dict(self) -> dict[str, Any]:
        """All fields by name."""
        operations = [operation.to_dict(scope=True) for operation in self.operations]
        return Model.to_dict(self) | {"operations": operations}


@dataclass(frozen=True, slots=True)
class Explanation:
    """The commits that led to the value of a key, back to the roots, by commit_ts.

    root is the commit that set it; None: the key was not written by then. truncated: the most
    distant commits are left out, for there are more than `limit`.
    """

    namespace: str
    agent_id: str
    key: str
    root: ExplainedCommit | None
    commits: Mapping[int, ExplainedCommit]
    truncated: bool
    served_at: int

    def causes_of(self, commit: ExplainedCommit | int) -> list[ExplainedCommit]:
        """The commits named in its ``caused_by``, without those that are left out."""
        causes = self._commit(commit).metadata.caused_by
        return [self.commits[ts] for ts in causes if ts in self.commits]

    def reads_of(self, commit: ExplainedCommit | int) -> list[tuple[Read, ExplainedCommit | None]]:
        """Its reads, each with the commit that made the version; None: none, or left out."""
        return [(read, self.commits.get(read.commit_ts)) for read in self._commit(commit).reads]

    def tree(self) -> list[str]:
        """The explanation for people, one line for each commit; none appears twice."""
        return list(_lines(self))

    def to_dict(self) -> dict[str, Any]:
        """key, served_at, truncated, commits by distance."""
        return {
            "namespace": self.namespace,
            "agent_id": self.agent_id,
            "key": self.key,
            "served_at": self.served_at,
            "truncated": self.truncated,
            "commits": [commit.to_dict() for commit in self.commits.values()],
        }

    def _commit(self, commit: ExplainedCommit | int) -> ExplainedCommit:
        return self.commits[commit] if isinstance(commit, int) else commit


_WRITES_SHOWN: Final = 4


class _Branch(NamedTuple):
    """A line of the tree that is still to come: how it is led to, and what it is about."""

    lead: str
    """What stands before it, and before all below it a continuation of that."""
    below: str
    how: str
    commit_ts: int | None
    """None: it leads no further."""


def _lines(explanation: Explanation) -> Iterator[str]:
    """The commit that set the key, and below each commit its causes and what it had read."""
    place = f"{explanation.agent_id}/{explanation.key}"
    if explanation.root is None:
        yield f"{place} was not written by commit_ts {explanation.served_at}"
        return
    shown: set[int] = set()
    # A stack and no recursion: a chain of causes may be longer than the interpreter likes.
    pending = [_Branch("", "", f"{place} was set by ", explanation.root.commit_ts)]
    while pending:
        branch = pending.pop()
        line = branch.lead + branch.how
        if branch.commit_ts is None:
            yield line
            continue
        commit = explanation.commits.get(branch.commit_ts)
        if commit is None:
            yield line + (f"{branch.commit_ts} (left out)" if branch.commit_ts else "(not there)")
        elif commit.commit_ts in shown:
            yield f"{line}{commit.commit_ts} (above)"
        else:
            shown.add(commit.commit_ts)
            yield line + _commit_line(commit, explanation)
            pending += reversed(_branches(commit, branch.below))
    if explanation.truncated:
        yield "... and earlier commits: set a higher limit to see them"


def _branches(commit: ExplainedCommit, below: str) -> list[_Branch]:
    ways: list[tuple[str, int | None]] = [
        ("caused by ", cause) for cause in commit.metadata.caused_by
    ]
    ways += [(one_line(f"had listed {one} at {one.commit_ts}"), None) for one in commit.ranges]
    by_commit: dict[int, list[Read]] = {}
    for read in commit.reads:
        is_trimmed = read.version > 0 and not read.commit_ts
        by_commit.setdefault(-1 if is_trimmed else read.commit_ts, []).append(read)
    for commit_ts, reads in by_commit.items():
        named = ", ".join(_read_text(read) for read in reads)
        if commit_ts < 0:
            ways.append((f"had read {named} (trimmed)", None))
        else:
            ways.append((f"had read {named} " + ("of " if commit_ts else ""), commit_ts))
    last = len(ways) - 1
    return [
        _Branch(
            below + ("└─ " if place == last else "├─ "),
            below + ("   " if place == last else "│  "),
            how,
            commit_ts,
        )
        for place, (how, commit_ts) in enumerate(ways)
    ]


def _read_text(read: Read) -> str:
    version = f" v{read.version}" if read.version else ""
    return one_line(f"{read.agent_id}/{read.key}{version}")


def _commit_line(commit: ExplainedCommit, explanation: Explanation) -> str:
    if commit.trimmed:
        return f"{commit.commit_ts} (trimmed)"
    parts = [str(commit.commit_ts), format_ts(commit.committed_at)]
    parts += format_metadata(commit.metadata)
    # The explained key first, then what led to it.
    operations = sorted(
        commit.operations, key=lambda one: (one.key != explanation.key, one.value is None)
    )
    parts += [_write_text(one, explanation) for one in operations[:_WRITES_SHOWN]]
    if len(operations) > _WRITES_SHOWN:
        parts.append(f"and {len(operations) - _WRITES_SHOWN} more")
    return "  ".join(parts)


def _write_text(operation: Operation, explanation: Explanation) -> str:
    if operation.mark is not None:
        return one_line(str(operation.mark))
    place = one_line(f"{operation.agent_id}/{operation.key} v{operation.version}")
    if operation.deleted:
        return f"{place} deleted"
    if operation.erased or operation.trimmed:
        return f"{place} {'erased' if operation.erased else 'trimmed'}"
    names = explanation.agent_id, explanation.key
    if operation.value is None and (operation.agent_id, operation.key) != names:
        return place  # It may be null, or left out.
    return f"{place} = {format_value_summary(operation.value, VALUE_WIDTH_MAX)}"
