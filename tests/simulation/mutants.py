"""The adapter with one of its guards taken out, to prove that the simulation would miss it.

A mutant names a product function, a piece of its text, and what stands there instead. The function
is compiled anew with the change and put back afterwards; a piece that is not found exactly once is
an error, so that no mutant outlives the code it was made for.
"""

from __future__ import annotations

import inspect
import textwrap
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import TYPE_CHECKING, Any
from unittest import mock

from statehouse_cluster import startup
from statehouse_cluster.membership import admission, rollback_detection
from statehouse_cluster.raft import rules
from statehouse_cluster.raft.log import RaftLog
from statehouse_cluster.raft.node import RaftNode
from statehouse_cluster.raft.read_index import ReadIndex
from statehouse_cluster.raft.transport import RaftTransport
from statehouse_server.core.apply import engine as apply_engine
from statehouse_server.core.apply import preconditions
from statehouse_server.core.apply.sessions import Sessions

if TYPE_CHECKING:
    from collections.abc import Iterator

Owner = type | ModuleType


@dataclass(frozen=True)
class Edit:
    """One function of the product, and what of it is replaced by what."""

    owner: Owner
    function: str
    old: str
    new: str

    def mutated(self) -> Any:
        original = inspect.getattr_static(self.owner, self.function)
        # An edit may follow another one of the same function.
        text = getattr(original, "mutated_text", None) or _text_of(original)
        if text.count(self.old) != 1:
            raise LookupError(f"{self.function} does not hold {self.old!r} exactly once")
        text = text.replace(self.old, self.new)
        # A nested definition lets the zero-argument super() find its class.
        nested = (
            f"def make(__class__):\n{textwrap.indent(text, '    ')}\n    return {self.function}"
        )
        names: dict[str, Any] = {}
        # The product's own text, changed in one place by a constant of this file.
        exec(f"from __future__ import annotations\n{nested}", original.__globals__, names)
        function = names["make"](self.owner)
        function.mutated_text = text
        return function


def _text_of(function: Any) -> str:
    return textwrap.dedent(inspect.getsource(function))


@dataclass(frozen=True)
class Mutant:
    """A guard taken out, by one or more edits."""

    name: str
    edits: tuple[Edit, ...]


def _one(name: str, owner: Owner, function: str, old: str, new: str) -> Mutant:
    return Mutant(name, (Edit(owner, function, old, new),))


_TICK = "_onTick"
_LAST_FLUSH = """self.log.flush()
    self._transport.release("""
_FIRST_FLUSH = """self.log.flush()
    super()._onTick("""

_ALL = (
    _one(
        "stale acknowledgements count",
        rules,
        "is_valid_ack",
        "return ack_term == own_term and is_leader",
        "return is_leader",
    ),
    _one(
        "always truncate",
        rules,
        "match_append",
        "if index > log.last_index or log.term_at(index) != term:",
        "if True:",
    ),
    _one(
        "truncate on a heartbeat",
        RaftNode,
        "_append_from_leader",
        "start = self.log.last_index",
        "start = match.verified",
    ),
    _one(
        "acknowledge the own log end",
        RaftNode,
        "_append_from_leader",
        "self._ack_override = match.verified + 1",
        "self._ack_override = self.log.last_index + 1",
    ),
    _one(
        "commit not capped",
        rules,
        "cap_commit",
        "return min(leader_commit, last_verified)",
        "return leader_commit",
    ),
    _one(
        "votes counted twice",
        rules.VoteTally,
        "record",
        "if voter in self._voters:",
        "if False:",
    ),
    _one(
        "no flush before an answer",
        RaftTransport,
        "send",
        'if message["type"] in _HELD_UNTIL_SYNC:',
        "if False:",
    ),
    _one(
        "no flush at the end of a round", RaftNode, _TICK, _LAST_FLUSH, "self._transport.release("
    ),
    Mutant(
        "no flush before the leader counts itself",
        (
            Edit(RaftNode, _TICK, _FIRST_FLUSH, "super()._onTick("),
            Edit(RaftNode, _TICK, _LAST_FLUSH, "if not self.is_leader():\n        " + _LAST_FLUSH),
            Edit(RaftNode, "_checkCommandsToApply", "self.log.flush()", "pass"),
            Edit(RaftNode, "_SyncObj__onBecomeLeader", "self.log.flush()", "pass"),
        ),
    ),
    _one(
        "vote not durable",
        RaftLog,
        "setCurrentTerm",
        "self.journal.set_term_and_vote(term, votedForNodeId)",
        "self.journal.set_term_and_vote(term, None)",
    ),
    _one(
        "reads without a round",
        ReadIndex,
        "take_ready",
        "acks * 2 <= len(other_voters) + 1 or applied_index",
        "applied_index",
    ),
    _one(
        "reads without an echo",
        RaftNode,
        "_on_append_response",
        'self._record_read_ack(node, message["x_round"])',
        "self._record_read_ack(node, self._reads.round)",
    ),
    _one(
        "reads before the no-op",
        RaftNode,
        "_serve_reads",
        "if self.is_ready() and self._reads.start_round",
        "if self._reads.start_round",
    ),
    _one(
        "membership guard off",
        RaftNode,
        "_may_change_configuration",
        "return self.is_ready() and not self.log.changes_above(self.applied_index())",
        "return True",
    ),
    _one(
        "a level that one member knows",
        RaftNode,
        "_raise_level",
        "level = min(",
        "level = max(",
    ),
    _one(
        "configuration from what is applied only",
        RaftNode,
        "_latest_configuration",
        "return configuration.apply_changes(self._applied_configuration, unapplied)",
        "return self._applied_configuration",
    ),
    Mutant(
        "old snapshot installed",
        (
            Edit(
                startup.Parts,
                "install_fetched",
                "or fetched.position.index <= self.engine.applied_index():",
                "or False:",
            ),
            Edit(
                RaftNode,
                "install",
                "if position.index <= self.applied_index():",
                "if False:",
            ),
            Edit(
                RaftNode,
                "_on_snapshot_offer",
                "if position.index <= self.applied_index():",
                "if False:",
            ),
        ),
    ),
    _one(
        "a snapshot acknowledges the own log end",
        RaftNode,
        "_on_snapshot_offer",
        "self._ack_override = position.index + 1",
        "self._ack_override = self.log.last_index + 1",
    ),
)

_ALL += (
    _one(
        "an early echo of any term",
        RaftNode,
        "_peek",
        'message["x_term"] != self.term() or ',
        "",
    ),
    _one(
        "messages handled while the disk writes",
        RaftNode,
        "_await_disk",
        "self._links.hold(self._peek)",
        "pass",
    ),
)

_ALL += (
    _one(
        "receipts not asked for",
        Sessions,
        "find_receipt",
        "if sequence > session.highest:",
        "if True:",
    ),
)

_ALL += (
    Mutant(
        "a removed node removes its callers",
        (
            Edit(
                admission,
                "check_hello",
                """return rejected(me, "retired",""",
                """return rejected(me, "removed",""",
            ),
            Edit(
                admission.Admission,
                "_is_proof",
                """reply.rejected_uuid == self.me.uuid
        and""",
                """reply.code == "removed"
        or""",
            ),
        ),
    ),
    _one(
        "an older copy is taken back",
        rollback_detection,
        "detect_rollback",
        "if seen.count > boots.count:",
        'if True:\n        return ""\n    if seen.count > boots.count:',
    ),
    _one(
        "a copy speaks for its member",
        rollback_detection.RollbackDetector,
        "check",
        "if boot == seen.boot:",
        "if True:",
    ),
    _one(
        "a removed disk votes for its successor",
        RaftNode,
        "_is_guest",
        "return node.id in self._guests",
        "return False",
    ),
)

_ALL += (
    _one(
        "a lease counts whoever holds it",
        preconditions,
        "conflict_of",
        "holds = exists and commit_ts == precondition.number",
        "holds = exists",
    ),
    _one(
        "a renewal does not count",
        apply_engine.Engine,
        "_is_over",
        "if lease is None or lease.renewed_at != ending.number:",
        "if lease is None:",
    ),
    _one(
        "a retry gets another sum",
        apply_engine,
        "repeated_answer",
        "int(record_value(record))",
        "0",
    ),
)

MUTANTS = {mutant.name: mutant for mutant in _ALL}


@contextmanager
def mutation(name: str) -> Iterator[None]:
    """The product with one mutant in it, or as it is for an empty name."""
    with ExitStack() as stack:
        for edit in MUTANTS[name].edits if name else ():
            mutated = edit.mutated()
            stack.enter_context(mock.patch.object(edit.owner, edit.function, mutated))
        yield
