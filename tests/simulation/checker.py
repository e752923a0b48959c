"""Checks Raft's safety properties across the whole cluster while it runs.

The checker observes the leader of each term, the entry applied at each index, and the responses
that clients get. It raises Violation at the first contradiction. The data that clients read is
checked at the end of a run, by tests/checkers.
"""

from collections.abc import Callable, Iterator, Sequence

from statehouse_cluster.interfaces import Entry, Position
from statehouse_cluster.raft.configuration import Configuration, decode_configuration
from statehouse_cluster.raft.log import RaftLog
from statehouse_server.core import codec


class Violation(Exception):
    """A guarantee of the cluster was violated."""


def submissions_of(payload: bytes) -> Sequence[bytes]:
    """Return the commands in one log entry."""
    return codec.decode_entry_body(payload).submissions


class Checker:
    """The single history that all nodes and all responses must agree with.

    Args:
        commands_of: Splits the payload of a log entry into commands.
    """

    def __init__(self, commands_of: Callable[[bytes], Sequence[bytes]] = submissions_of) -> None:
        self.max_seen_ts = 0
        """The highest commit_ts that any client has seen."""
        self.terms: dict[int, str] = {}
        """The leader of each term."""
        self.last_committed = (0, 0, 0)
        """The last entry applied on any node: (index, entry's term, that node's current term)."""
        self.head_at: dict[int, object] = {}
        """The state after applying each index."""
        self.removed_uuids: set[str] = set()
        """The UUIDs that committed changes have removed."""
        self.clock: Callable[[], float] = lambda: 0.0
        self.applied_at: dict[int, float] = {}
        """When an entry was first applied, by its index."""
        self._commands_of = commands_of
        self._entries: dict[int, tuple[int, bytes]] = {}
        self._term_at: dict[int, int] = {0: 0}
        self._configurations: dict[int, Configuration] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._statuses: dict[bytes, str] = {}
        """The status of each command that is never retried."""

    # -- Node events

    def elected(self, name: str, term: int, log: RaftLog) -> bool:
        """Check Election Safety. Returns True the first time that a term's leader is seen."""
        previous = self.terms.get(term)
        if previous is None:
            self.terms[term] = name
            self._check_completeness(name, term, log)
        elif previous != name:
            raise Violation(f"{previous} and {name} are both leaders in term {term}")
        return previous is None

    def _check_completeness(self, name: str, term: int, log: RaftLog) -> None:
        """Check Leader Completeness: a leader has the entries committed in earlier terms."""
        index, entry_term, commit_term = self.last_committed
        if commit_term < term and log.first_index <= index and not log.contains(index, entry_term):
            raise Violation(
                f"{name} is the leader in term {term} but lacks committed entry {index} of term "
                f"{entry_term}"
            )

    def voted(self, name: str, term: int, candidate: str) -> None:
        """Check that a node votes at most once per term. A candidate votes for itself."""
        previous = self._votes.setdefault((name, term), candidate)
        if previous != candidate:
            raise Violation(f"{name} votes for {previous} and for {candidate} in term {term}")

    def started(self, name: str, term: int, vote: str | None) -> None:
        """Check that a restarted node still has its last term and vote."""
        latest = max((vote_term for voter, vote_term in self._votes if voter == name), default=0)
        if latest > term or (latest == term and latest and self._votes[name, latest] != vote):
            raise Violation(
                f"{name} voted for {self._votes[name, latest]} in term {latest}, and starts with "
                f"term {term} and a vote for {vote}"
            )

    def applied(self, name: str, entry: Entry) -> None:
        """Check State Machine Safety: all nodes apply the same entry at an index."""
        expected = self._entries.get(entry.index)
        if expected is None:
            self._entries[entry.index] = entry.term, entry.payload
            self.applied_at[entry.index] = self.clock()
            for command in self._commands_of(entry.payload):
                self._first_applied(name, command)
        elif expected != (entry.term, entry.payload):
            raise Violation(
                f"{name} applies at index {entry.index} an entry of term {entry.term}, another "
                f"node applied a different one of term {expected[0]} there"
            )

    def entries(self) -> Iterator[tuple[int, bytes]]:
        """Yield the index and payload of every entry applied anywhere, in order."""
        for index in sorted(self._entries):
            yield index, self._entries[index][1]

    def _first_applied(self, name: str, command: bytes) -> None:
        status = self._statuses.get(command)
        if status == "proposed":
            self._statuses[command] = "applied"
        elif status == "applied":
            raise Violation(f"{command!r} is applied a second time, by {name}")
        elif status == "rejected":
            raise Violation(f"{command!r} was definitely rejected, but {name} applies it")

    def reached(self, name: str, position: Position, head: object) -> None:
        """Check that all nodes have the same state after applying the same index."""
        term = self._term_at.setdefault(position.index, position.term)
        if term != position.term:
            raise Violation(
                f"{name} applied index {position.index} of term {position.term}, another node "
                f"of term {term}"
            )
        expected = self.head_at.setdefault(position.index, head)
        if expected != head:
            raise Violation(
                f"after index {position.index} the state of {name} is {head}, that of another "
                f"node {expected}"
            )

    def configured(self, name: str, index: int, configuration: Configuration) -> None:
        """Check that all nodes have the same configuration after applying the same index."""
        expected = self._configurations.setdefault(index, configuration)
        if expected != configuration:
            raise Violation(
                f"after index {index} {name} has the members {sorted(configuration.names)}, "
                f"another node {sorted(expected.names)}"
            )

    def supports(self, name: str, supported_level: int, level: int) -> None:
        """Check that a node supports the feature level in its log."""
        if level > supported_level:
            raise Violation(
                f"{name} stores entries of level {level}, but supports only {supported_level}"
            )

    def committed_configuration(self, encoded: bytes) -> None:
        """Record the removals in a configuration that a node applies."""
        self.removed_uuids.update(decode_configuration(encoded).removed)

    def removed(self, name: str, uuid: str) -> None:
        """Check that a node that considers itself removed really was removed."""
        if uuid not in self.removed_uuids:
            raise Violation(f"{name} considers itself removed, but no committed change removed it")

    def rolled_back(self, name: str, *, is_copy: bool) -> None:
        """Check that a node that considers its disk rolled back really was rolled back."""
        if not is_copy:
            raise Violation(f"{name} wrongly considers its disk rolled back")

    # -- Client events

    def proposed_once(self, command: bytes) -> None:
        """Record a command that will not be retried."""
        self._statuses[command] = "proposed"

    def rejected(self, command: bytes) -> None:
        """Record a definite rejection. The command must never be applied."""
        if self._statuses[command] == "applied":
            raise Violation(f"{command!r} was definitely rejected, but it is applied")
        self._statuses[command] = "rejected"

    def acknowledged(self, commit_ts: int) -> None:
        """Record that a client has seen this commit_ts."""
        self.max_seen_ts = max(self.max_seen_ts, commit_ts)

    def read(self, name: str, needed: int, served_at: int) -> None:
        """Check that a linearizable read includes commit `needed`, acknowledged before it."""
        if served_at < needed:
            raise Violation(
                f"{name} served a read at commit_ts {served_at}, but {needed} was already known"
            )
        self.acknowledged(served_at)
