"""Provenance: the commits that led to a key's value, as data and as a printable tree."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, NamedTuple

from statehouse._values.formatting import (
    VALUE_WIDTH_MAX,
    Printable,
    format_ts,
    format_value_summary,
    one_line,
)
from statehouse.models.events import Metadata, Operation, Read, ReadRange, format_metadata
from statehouse.models.state import Model


@dataclass(frozen=True, slots=True)
class ExplainedCommit(Model):
    """One commit that led to a value.

    Attributes:
        commit_ts: The commit's sequence number.
        committed_at: The time of the commit.
        txn_id: The transaction's id.
        metadata: The metadata that the client supplied.
        operations: Its operations. Values are included for the explained key and for the writes
            that led to it (long ones as a `Preview`). All other values are None.
        reads: The keys that it read, including the first 100 of each range.
        distance: The number of steps from the commit that set the value.
        ranges: The key ranges that it read.
        trimmed: Whether retention removed its details.
        linked: The causes that it referred to by key prefix (see `Transaction.link`), such as the
            step that made a store write. They may have committed after it.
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
    linked: tuple[int, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Return the commit as a JSON-compatible dict."""
        operations = [operation.to_dict(scope=True) for operation in self.operations]
        return Model.to_dict(self) | {"operations": operations}


@dataclass(frozen=True, slots=True)
class Explanation(Printable):
    """The commits that directly or indirectly led to a key's value. It prints as a tree.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent that owns the key.
        key: The explained key.
        root: The commit that set the value, or None if the key had not been written.
        commits: All commits by commit_ts, nearest first.
        truncated: Whether the most distant commits were omitted because of `limit`.
        served_at: The commit_ts of the state that was read.
    """

    namespace: str
    agent_id: str
    key: str
    root: ExplainedCommit | None
    commits: Mapping[int, ExplainedCommit]
    truncated: bool
    served_at: int

    def causes_of(self, commit: ExplainedCommit | int) -> list[ExplainedCommit]:
        """Return the commits in a commit's `caused_by` and `linked`, except omitted ones.

        Args:
            commit: One of `commits`, or its commit_ts.
        """
        commit = self._commit(commit)
        causes = dict.fromkeys((*commit.metadata.caused_by, *commit.linked))
        return [self.commits[ts] for ts in causes if ts in self.commits]

    def reads_of(self, commit: ExplainedCommit | int) -> list[tuple[Read, ExplainedCommit | None]]:
        """Return a commit's reads, each with the commit that wrote the version it read.

        Args:
            commit: One of `commits`, or its commit_ts.

        Returns:
            Pairs of read and commit. The commit is None if there is none or it was omitted.
        """
        return [(read, self.commits.get(read.commit_ts)) for read in self._commit(commit).reads]

    def tree(self, descriptions: Mapping[int, Sequence[str]] | None = None) -> list[str]:
        """Return the explanation as a readable tree, in which each commit is expanded once.

        Args:
            descriptions: Lines to show for a commit instead of its writes, by commit_ts.
        """
        return list(_lines(self, descriptions or {}))

    def to_dict(self) -> dict[str, Any]:
        """Return the explanation as a JSON-compatible dict, with the nearest commit first."""
        return {
            "namespace": self.namespace,
            "agent_id": self.agent_id,
            "key": self.key,
            "served_at": self.served_at,
            "truncated": self.truncated,
            "commits": [commit.to_dict() for commit in self.commits.values()],
        }

    def _display_lines(self) -> list[str]:
        return self.tree()

    def _commit(self, commit: ExplainedCommit | int) -> ExplainedCommit:
        return self.commits[commit] if isinstance(commit, int) else commit


_WRITES_SHOWN: Final = 4


class _Branch(NamedTuple):
    """A line of the tree that has not been printed yet."""

    indent: str
    """The line's own indentation."""
    child_indent: str
    label: str
    commit_ts: int | None
    """None for a leaf."""


def _lines(explanation: Explanation, descriptions: Mapping[int, Sequence[str]]) -> Iterator[str]:
    """Yield the commit that set the key and, under each commit, its causes and reads."""
    location = f"{explanation.agent_id}/{explanation.key}"
    if explanation.root is None:
        yield f"{location} was not written by commit_ts {explanation.served_at}"
        return
    expanded: set[int] = set()
    # Iterative, because a chain of causes may be longer than the recursion limit.
    pending = [_Branch("", "", f"{location} was set by ", explanation.root.commit_ts)]
    while pending:
        branch = pending.pop()
        line = branch.indent + branch.label
        if branch.commit_ts is None:
            yield line
            continue
        commit = explanation.commits.get(branch.commit_ts)
        if commit is None:
            yield line + (f"{branch.commit_ts} (omitted)" if branch.commit_ts else "(absent)")
        elif commit.commit_ts in expanded:
            yield f"{line}{commit.commit_ts} (above)"
        else:
            expanded.add(commit.commit_ts)
            description = descriptions.get(commit.commit_ts)
            shown_commit = commit if description is None else replace(commit, operations=())
            yield line + _commit_line(shown_commit, explanation)
            branches = _branches(commit, branch.child_indent)
            indent = branch.child_indent + ("│  " if branches else "   ")
            yield from (indent + text for text in description or ())
            pending += reversed(branches)
    if explanation.truncated:
        yield "... and earlier commits: set a higher limit to see them"


def _branches(commit: ExplainedCommit, child_indent: str) -> list[_Branch]:
    edges: list[tuple[str, int | None]] = [
        ("caused by ", cause) for cause in commit.metadata.caused_by
    ]
    edges += [(one_line(f"scanned {scan} at {scan.commit_ts}"), None) for scan in commit.ranges]
    # List the reads recorded by `observe` first. The other edges lead to all earlier steps of the
    # conversation, whose long subtrees would make these reads hard to find.
    edges += _read_edges([read for read in commit.reads if read.observed])
    edges += [("caused by ", cause) for cause in commit.linked]
    edges += _read_edges([read for read in commit.reads if not read.observed])
    last_index = len(edges) - 1
    return [
        _Branch(
            child_indent + ("└─ " if index == last_index else "├─ "),
            child_indent + ("   " if index == last_index else "│  "),
            label,
            commit_ts,
        )
        for index, (label, commit_ts) in enumerate(edges)
    ]


def _read_edges(reads: Sequence[Read]) -> Iterator[tuple[str, int | None]]:
    by_commit: dict[int, list[Read]] = {}
    for read in reads:
        is_trimmed = read.version > 0 and not read.commit_ts
        by_commit.setdefault(-1 if is_trimmed else read.commit_ts, []).append(read)
    for commit_ts, group in by_commit.items():
        read_list = ", ".join(_read_text(read) for read in group)
        if commit_ts < 0:
            yield f"read {read_list} (trimmed)", None
        else:
            yield f"read {read_list} " + ("of " if commit_ts else ""), commit_ts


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
        commit.operations,
        key=lambda operation: (operation.key != explanation.key, operation.value is None),
    )
    parts += [_write_text(operation, explanation) for operation in operations[:_WRITES_SHOWN]]
    if len(operations) > _WRITES_SHOWN:
        parts.append(f"and {len(operations) - _WRITES_SHOWN} more")
    return "  ".join(parts)


def _write_text(operation: Operation, explanation: Explanation) -> str:
    if operation.system_change is not None:
        return one_line(str(operation.system_change))
    location = one_line(f"{operation.agent_id}/{operation.key} v{operation.version}")
    if operation.deleted:
        return f"{location} deleted"
    if operation.erased or operation.trimmed:
        return f"{location} {'erased' if operation.erased else 'trimmed'}"
    names = explanation.agent_id, explanation.key
    if operation.value is None and (operation.agent_id, operation.key) != names:
        return location  # The value may be null or omitted.
    return f"{location} = {format_value_summary(operation.value, VALUE_WIDTH_MAX)}"
