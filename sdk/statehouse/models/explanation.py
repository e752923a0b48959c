"""Provenance: the commits that led to a key's value, as data and as a printable tree."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from statehouse._values.codec import Preview
from statehouse._values.formatting import (
    SUMMARY_WIDTH_MAX,
    Printable,
    format_ts,
    format_value_summary,
    one_line,
)
from statehouse.models.effects import is_routine_lease
from statehouse.models.events import (
    Metadata,
    Operation,
    Read,
    ReadRange,
    format_metadata,
    format_system_change,
)
from statehouse.models.state import Model, StateResult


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
        login: The authenticated user, or empty if the node did not require authentication.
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
    login: str = ""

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
        return list(Tree(self, descriptions or {}).lines())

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


class _Edge(NamedTuple):
    """A branch of the tree: a cause, the reads of what one commit wrote, or only a text."""

    label: str = ""
    commit_ts: int | None = None
    """None for a leaf."""
    reads: Sequence[Read] = ()


class Tree:
    """Prints an explanation: under each commit, its causes and the values that it read.

    An explanation has only the start of a long value. It also lacks a value if the node had already
    reached its commit through another key. `fetch` supplies those values.
    """

    def __init__(
        self,
        explanation: Explanation,
        descriptions: Mapping[int, Sequence[str]],
        fetch: Callable[[Read], StateResult | None] = lambda _: None,
        *,
        full: bool = False,
    ) -> None:
        self._explanation = explanation
        self._descriptions = descriptions
        self._fetch = fetch
        self._full = full
        self._location = one_line(f"{explanation.agent_id}/{explanation.key}")

    def heading(self) -> list[str]:
        """Return the lines of the commit that set the key, without its description."""
        root = self._explanation.root
        if root is None:
            return [f"{self._location} was not written by commit {self._explanation.served_at}"]
        writes = [] if root.commit_ts in self._descriptions else self._write_lines(root)
        headline = f"{self._location} was set by {_commit_text(root)}"
        return [headline, *(f"  {line}" for line in writes)]

    def lines(self) -> Iterator[str]:
        """Yield the whole tree."""
        root = self._explanation.root
        if root is None:
            yield from self.heading()
            return
        expanded: set[int] = set()
        writes_shown: set[int] = set()
        # Iterative, because a chain of causes may be longer than the recursion limit.
        pending = [("", "", _Edge(f"{self._location} was set by", root.commit_ts))]
        while pending:
            indent, child_indent, edge = pending.pop()
            commit = self._explanation.commits.get(edge.commit_ts or 0)
            first, *details = self._edge_lines(edge, commit, is_repeat=edge.commit_ts in expanded)
            edges = []
            if commit is not None and commit.commit_ts not in expanded:
                expanded.add(commit.commit_ts)
                details += self._descriptions.get(commit.commit_ts, ())
                edges = _edges(commit)
            shows_writes = not edge.reads and edge.commit_ts not in self._descriptions
            if commit is not None and shows_writes and commit.commit_ts not in writes_shown:
                writes_shown.add(commit.commit_ts)
                details += self._write_lines(commit)
            yield indent + first
            yield from (child_indent + ("│  " if edges else "   ") + text for text in details)
            for index, child in enumerate(reversed(edges)):
                branch, below = ("├─ ", "│  ") if index else ("└─ ", "   ")
                pending.append((child_indent + branch, child_indent + below, child))
        if self._explanation.truncated:
            yield "... and earlier commits: set a higher limit to see them"

    def _edge_lines(
        self, edge: _Edge, commit: ExplainedCommit | None, *, is_repeat: bool
    ) -> list[str]:
        if edge.commit_ts is None:
            return [edge.label]
        if commit is None:
            source = f"commit {edge.commit_ts} (omitted)"
        else:
            source = f"commit {edge.commit_ts} (above)" if is_repeat else _commit_text(commit)
        if not edge.reads:
            return [f"{edge.label} {source}"]
        is_observed = edge.reads[0].observed
        if commit is None or (commit.commit_ts in self._descriptions and not is_observed):
            return [f"read {_names(edge.reads)} of {source}"]
        first, *others = (self._read_text(read, commit) for read in edge.reads)
        return [f"read {first}", *(f"and {text}" for text in others), f"set by {source}"]

    def _read_text(self, read: Read, writer: ExplainedCommit) -> str:
        if is_hidden(read):
            return _names([read])
        version = read.namespace, read.key, read.version
        writes = [op for op in writer.operations if (op.namespace, op.key, op.version) == version]
        own = next((write for write in writes if write.agent_id == read.agent_id), None)
        value = self._value_text(read, own)
        inherited = writes[0] if own is None and len(writes) == 1 else None
        if not value and inherited is not None:
            # A fork reads what its ancestor wrote. Name the agent, because its lineage is unknown.
            value = f", in {one_line(inherited.agent_id)}{self._value_text(read, inherited)}"
        return _names([read]) + value + _increment_note(own or inherited)

    def _write_lines(self, commit: ExplainedCommit) -> list[str]:
        # The explained key first, then what led to it.
        operations = sorted(
            (operation for operation in commit.operations if not is_routine_lease(operation)),
            key=lambda operation: (operation.key != self._explanation.key, operation.value is None),
        )
        shown = operations if self._full else operations[:_WRITES_SHOWN]
        lines = [self._write_text(operation, commit) for operation in shown]
        if len(operations) > len(shown):
            lines.append(f"and {len(operations) - len(shown)} more")
        return lines

    def _write_text(self, write: Operation, commit: ExplainedCommit) -> str:
        if write.system_change is not None:
            return one_line(format_system_change(write))
        version = Read(write.namespace, write.agent_id, write.key, write.version, commit.commit_ts)
        if is_hidden(version):
            return f"changed {_names([version])}"
        if write.deleted:
            return f"deleted {_names([version])}"
        if not (self._full or self._is_complete(write)):
            return f"wrote {_names([version])}"  # Nothing here read it, so spare the request.
        value = self._value_text(version, write)
        return f"wrote {_names([version])}{value}{_increment_note(write)}"

    def _value_text(self, version: Read, write: Operation | None) -> str:
        """Return what follows a key's name, such as ` = 17`. Empty if the value is unknown."""
        if write is not None and self._is_complete(write):
            return self._stored_text(write, is_deleted=write.deleted)
        if (record := self._fetch(version)) is not None:
            return self._stored_text(record, is_deleted=not record.exists)
        if write is None or write.value is None:
            return ""
        return self._stored_text(write, is_deleted=False)

    def _is_complete(self, write: Operation) -> bool:
        """Return whether the explanation has as much of a value as is to be printed."""
        if write.deleted or write.erased or write.trimmed:
            return True
        if write.value is None:
            # Null looks like an omitted value, but the explained key's is never omitted.
            explained = self._explanation
            return (write.agent_id, write.key) == (explained.agent_id, explained.key)
        is_cut_json = isinstance(write.value, Preview) and isinstance(write.value.start, str)
        return not (self._full and is_cut_json)

    def _stored_text(self, stored: Operation | StateResult, *, is_deleted: bool) -> str:
        if stored.erased or stored.trimmed:
            return " (erased)" if stored.erased else " (trimmed)"
        if is_deleted:
            return " (deleted)"
        width_max = sys.maxsize if self._full else SUMMARY_WIDTH_MAX
        return f" = {format_value_summary(stored.value, width_max)}"


def _edges(commit: ExplainedCommit) -> list[_Edge]:
    edges = [_Edge("caused by", cause) for cause in commit.metadata.caused_by]
    edges += [
        _Edge(one_line(f"scanned {scan} at commit {scan.commit_ts}")) for scan in commit.ranges
    ]
    # List the reads recorded by `observe` first. The other edges lead to all earlier steps of the
    # conversation, whose long subtrees would make these reads hard to find.
    edges += _read_edges([read for read in commit.reads if read.observed])
    edges += [_Edge("caused by", cause) for cause in commit.linked]
    edges += _read_edges([read for read in commit.reads if not read.observed])
    return edges


def _read_edges(reads: Sequence[Read]) -> Iterator[_Edge]:
    by_commit: dict[int, list[Read]] = {}
    for read in reads:
        is_trimmed = read.version > 0 and not read.commit_ts
        by_commit.setdefault(-1 if is_trimmed else read.commit_ts, []).append(read)
    for commit_ts, group in by_commit.items():
        if commit_ts > 0:
            yield _Edge(commit_ts=commit_ts, reads=group)
        else:
            yield _Edge(f"read {_names(group)} ({'trimmed' if commit_ts else 'absent'})")


def _increment_note(write: Operation | None) -> str:
    """Mark a sum. An increment reads nothing, so the tree has only the last of those who added."""
    if write is not None and write.action == "add" and write.version > 1:
        return " (after an increment; `history` has the earlier writes)"
    return ""


def is_hidden(read: Read | ReadRange) -> bool:
    """Return whether the node has blanked a key or a range that the user may not read.

    Such a write has no value, so it would otherwise look like a delete.
    """
    if isinstance(read, ReadRange):
        return (read.namespace, read.agent_id) == ("", "hidden")
    return (read.agent_id, read.key, read.version) == ("hidden", "hidden", 0)


def _names(reads: Sequence[Read]) -> str:
    names = []
    for read in reads:
        version = f" v{read.version}" if read.version else ""
        names.append(one_line(f"{read.agent_id}/{read.key}{version}"))
    return ", ".join(names)


def _commit_text(commit: ExplainedCommit) -> str:
    if commit.trimmed:
        return f"commit {commit.commit_ts} (trimmed)"
    attribution = format_metadata(commit.metadata, commit.login)
    return "  ".join([f"commit {commit.commit_ts}", format_ts(commit.committed_at), *attribution])
