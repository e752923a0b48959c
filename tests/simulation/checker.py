"""What must be true of the cluster as a whole, whatever happens to it.

It sees what an outsider would want to know of every node: who leads in which term, what was applied
at which index, what clients were answered. The first thing that cannot be is raised as Violation.
What clients saw of the data is judged at the end of a run, by tests/checkers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from statehouse_cluster.raft.configuration import decode_configuration
from statehouse_server.core import codec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from statehouse_cluster.interfaces import Entry, Position
    from statehouse_cluster.raft.configuration import Configuration
    from statehouse_cluster.raft.log import RaftLog


class Violation(Exception):
    """A promise of consensus was broken."""


def submissions_of(payload: bytes) -> Sequence[bytes]:
    """The commands that share a log entry."""
    return codec.decode_group(payload).submissions


class Checker:
    """The one history that all nodes must share, and the answers given about it.

    commands_of: takes the payload of a log entry apart.
    """

    def __init__(self, commands_of: Callable[[bytes], Sequence[bytes]] = submissions_of) -> None:
        self.frontier = 0
        """The highest commit_ts that any client was answered with."""
        self.terms: dict[int, str] = {}
        """Term to the one who led in it."""
        self.furthest = (0, 0, 0)
        """Index and term of the last entry applied anywhere, and a term it was committed by."""
        self.head_at: dict[int, object] = {}
        """Index to the state of whoever had applied just so far."""
        self.removed_uuids: set[str] = set()
        """Disks that a committed change has removed."""
        self.clock: Callable[[], float] = lambda: 0.0
        self.applied_at: dict[int, float] = {}
        """When an entry was first applied, by its index."""
        self._commands_of = commands_of
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._term_at: dict[int, int] = {0: 0}
        self._configurations: dict[int, Configuration] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._once: dict[bytes, str] = {}
        """Commands that are proposed once and never again, and what became of them."""

    # -- What nodes do

    def leads(self, name: str, term: int, log: RaftLog) -> bool:
        """A node leads; says whether this is the first time it is seen to in this term."""
        before = self.terms.get(term)
        if before is None:
            self.terms[term] = name
            self._must_hold_all(name, term, log)
        elif before != name:
            raise Violation(f"{before} and {name} both lead in term {term}")
        return before is None

    def _must_hold_all(self, name: str, term: int, log: RaftLog) -> None:
        """What was committed by an earlier term is in the log of every later leader."""
        index, entry_term, committed_by = self.furthest
        if committed_by < term and log.first_index <= index and not log.contains(index, entry_term):
            raise Violation(
                f"{name} leads in term {term} without the committed entry {index} of term "
                f"{entry_term}"
            )

    def voted(self, name: str, term: int, candidate: str) -> None:
        """A node gives its vote, a candidate to itself."""
        before = self._votes.setdefault((name, term), candidate)
        if before != candidate:
            raise Violation(f"{name} votes for {before} and for {candidate} in term {term}")

    def started(self, name: str, term: int, vote: str | None) -> None:
        """A node starts with this term and vote on its disk."""
        latest = max((of for who, of in self._votes if who == name), default=0)
        if latest > term or (latest == term and latest and self._votes[name, latest] != vote):
            raise Violation(
                f"{name} voted for {self._votes[name, latest]} in term {latest}, and starts with "
                f"term {term} and a vote for {vote}"
            )

    def applied(self, name: str, entry: Entry) -> None:
        """A node is about to apply an entry."""
        first = self._entries.get(entry.index)
        if first is None:
            self._entries[entry.index] = entry.term, entry.payload
            self.applied_at[entry.index] = self.clock()
            for command in self._commands_of(entry.payload):
                self._first_applied(name, command)
        elif first != (entry.term, entry.payload):
            raise Violation(
                f"{name} applies at index {entry.index} an entry of term {entry.term}, another "
                f"node applied a different one of term {first[0]} there"
            )

    def entries(self) -> Iterator[tuple[int, bytes]]:
        """Yields index and payload of all that was applied anywhere, in order."""
        for index in sorted(self._entries):
            yield index, self._entries[index][1]

    def _first_applied(self, name: str, command: bytes) -> None:
        fate = self._once.get(command)
        if fate == "proposed":
            self._once[command] = "applied"
        elif fate == "applied":
            raise Violation(f"{command!r} is applied a second time, by {name}")
        elif fate == "refused":
            raise Violation(f"{command!r} was refused for certain, yet {name} applies it")

    def reached(self, name: str, position: Position, head: object) -> None:
        """A node has applied everything up to a position, and its state is `head`."""
        term = self._term_at.setdefault(position.index, position.term)
        if term != position.term:
            raise Violation(
                f"{name} applied index {position.index} of term {position.term}, another node "
                f"of term {term}"
            )
        first = self.head_at.setdefault(position.index, head)
        if first != head:
            raise Violation(
                f"after index {position.index} the state of {name} is {head}, that of another "
                f"node {first}"
            )

    def configured(self, name: str, index: int, configuration: Configuration) -> None:
        """The configuration a node holds to be committed, having applied up to `index`."""
        first = self._configurations.setdefault(index, configuration)
        if first != configuration:
            raise Violation(
                f"after index {index} {name} has the members {sorted(configuration.names)}, "
                f"another node {sorted(first.names)}"
            )

    def knows(self, name: str, known: int, level: int) -> None:
        """A node has a cluster's feature level in its log."""
        if level > known:
            raise Violation(
                f"{name} stores entries of level {level}, and its program knows {known}"
            )

    def committed_configuration(self, blob: bytes) -> None:
        """Some node applies this configuration."""
        self.removed_uuids.update(decode_configuration(blob).removed)

    def removed(self, name: str, uuid: str) -> None:
        """A node takes itself for removed, which ends it for ever."""
        if uuid not in self.removed_uuids:
            raise Violation(f"{name} takes itself for removed, yet no committed change removed it")

    def old_copy(self, name: str, *, is_one: bool) -> None:
        """A node takes its disk for an older copy, which ends it for ever."""
        if not is_one:
            raise Violation(f"{name} takes its disk for an older copy, and it is none")

    # -- What clients are answered

    def proposed_once(self, command: bytes) -> None:
        """This command will never be proposed again."""
        self._once[command] = "proposed"

    def refused(self, command: bytes) -> None:
        """A definite no: from now on nobody may apply it, and nobody has."""
        if self._once[command] == "applied":
            raise Violation(f"{command!r} was refused for certain, yet it is applied")
        self._once[command] = "refused"

    def acknowledged(self, commit_ts: int) -> None:
        """A client knows of this commit_ts from now on."""
        self.frontier = max(self.frontier, commit_ts)

    def read(self, name: str, needed: int, served_at: int) -> None:
        """A linearizable read speaks for `served_at`; `needed` was known when it was asked."""
        if served_at < needed:
            raise Violation(
                f"a read at {name} speaks for commit_ts {served_at}, {needed} was known before it "
                "began"
            )
        self.acknowledged(served_at)
