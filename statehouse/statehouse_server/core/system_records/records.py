"""Defines marks: labels, forks, leases and cursors.

A mark is an ordinary record whose key or agent starts with a control character, which clients
cannot use in names. So marks have versions and a history like all other records, and a scan that
starts behind them never meets one:

    label    of an agent: a name for a point      value: the commit_ts
    fork     of an agent: where it comes from     value: [parent, commit_ts]
    erasure  of an agent: values are forgotten    value: [key, prefix, before]
    removal  of an agent: its life ends here      value: null
    lease    of an agent: who holds a name, or    value: [holder, ttl_us]
             the whole agent, for now
    cursor   of a namespace: how far a named      value: [through, agent followed or "", prefix]
             reader has come
    rule     of a namespace: what is kept of      value: [versions, duration_us]
             agents and keys with a prefix
    user, role, ban, which are of no namespace    see access.py

The values are JSON texts in canonical form.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct, structs

from statehouse_server.core import limits
from statehouse_server.core.keys import escaped, terminated
from statehouse_server.core.model import Action, Kind, Operation
from statehouse_server.core.system_records import access
from statehouse_server.core.system_records.access import AccessRecord

if TYPE_CHECKING:
    from typing import Any, Final

    from statehouse_server.core.model import Transaction


PREFIX: Final = "\x00"
"""Starts the keys of labels and forks, and the names of agents that no client can use."""
LABEL: Final = "\x00label\x00"
"""Starts the key of a label; the label's name follows."""
FORK: Final = "\x00fork"
"""The key of a fork's mark."""
REMOVED: Final = "\x00removed"
"""The key of a removal."""
ERASED: Final = "\x00erased"
"""The key of an erasure."""
LEASE: Final = "\x00lease\x00"
"""Starts the key of a lease; its name follows. The lease without a name is that of the agent."""
CURSORS: Final = "\x00cursors"
"""The agent whose keys are the names of a namespace's cursors."""

RULES: Final = "\x00rules"
"""The agent whose keys say whom each rule of retention is for, as JSON text."""
OWN_COMMIT: Final = 2**64 - 1
"""The point of a label that names the commit of its own transaction."""
NEVER_TRIMMED: Final = (FORK, REMOVED, ERASED)
"""The marks that say how the rest is to be read; no rule trims them."""

_ORDINARY = "\x01"
_JSON, _TOMBSTONE = Kind.JSON.value, Kind.TOMBSTONE.value
_encode = msgspec.json.encode
_OWN_COMMIT = _encode(OWN_COMMIT)
_decode_point = msgspec.json.Decoder(int).decode
_decode_fork = msgspec.json.Decoder(tuple[str, int]).decode
_decode_erasure = msgspec.json.Decoder(tuple[str, str, int]).decode
_decode_lease = msgspec.json.Decoder(tuple[str, int]).decode
_decode_cursor = msgspec.json.Decoder(tuple[int, str, str]).decode
_decode_scope = msgspec.json.Decoder(tuple[str, str]).decode
_decode_rule = msgspec.json.Decoder(tuple[int, int]).decode


class Label(Struct, frozen=True, gc=False):
    """A name for a point of an agent; commit_ts 0: it is deleted."""

    name: str
    commit_ts: int


class Fork(Struct, frozen=True, gc=False):
    """An agent that begins as another was."""

    parent_id: str
    commit_ts: int


class Removal(Struct, frozen=True, gc=False):
    """The agent ends with all its keys; its name may be used anew."""


class Erasure(Struct, frozen=True, gc=False):
    """The values of an agent's keys are forgotten: of one key, or of those with a prefix."""

    key: str = ""
    prefix: str = ""
    before: int = 0
    """Only what earlier commits wrote; 0: everything so far."""

    @property
    def stored_prefix(self) -> bytes:
        """What the names of the keys begin with, as rows have them behind the agent."""
        return terminated(self.key) if self.key else escaped(self.prefix)


class Lease(Struct, frozen=True, gc=False):
    """Somebody holds a name, until it is not renewed for ttl_us. ttl_us 0: it has ended."""

    name: str
    """Empty: the agent itself, which only its holder may write."""
    holder: str = ""
    ttl_us: int = 0


class Cursor(Struct, frozen=True, gc=False):
    """The position of a named reader, and what it follows."""

    name: str
    through: int
    agent_id: str = ""
    prefix: str = ""
    deleted: bool = False


class Rule(Struct, frozen=True, gc=False):
    """What is kept of the keys with one prefix, in agents with another; 0 and 0: everything.

    A version is kept if it is one of the last `versions`, or was replaced no longer ago than
    `duration_us`.
    """

    agent_prefix: str = ""
    key_prefix: str = ""
    versions: int = 0
    duration_us: int = 0
    deleted: bool = False

    @property
    def keeps_all(self) -> bool:
        return not (self.versions or self.duration_us)

    def holds(self, agent_id: str, key: str) -> bool:
        """Whether the rule is for this key."""
        return agent_id.startswith(self.agent_prefix) and key.startswith(self.key_prefix)


SystemRecord = Label | Fork | Removal | Erasure | Lease | Cursor | Rule | AccessRecord

_ALONE = Fork | Removal | Erasure | Rule | AccessRecord
"""Nothing else goes with these, except as `erases_and_removes` allows."""


def operation_of(namespace: str, agent_id: str, mark: SystemRecord) -> Operation:
    """Returns the operation that stores a mark; some ignore agent_id, or both."""
    if isinstance(mark, AccessRecord):
        return access.operation_of(mark)
    if isinstance(mark, Label):
        key = LABEL + mark.name
        if mark.commit_ts == 0:
            return Operation(namespace, agent_id, key, _TOMBSTONE, b"")
        return Operation(namespace, agent_id, key, _JSON, _encode(mark.commit_ts))
    if isinstance(mark, Fork):
        value = _encode((mark.parent_id, mark.commit_ts))
        return Operation(namespace, agent_id, FORK, _JSON, value)
    if isinstance(mark, Removal):
        return Operation(namespace, agent_id, REMOVED, _JSON, b"null")
    if isinstance(mark, Erasure):
        value = _encode((mark.key, mark.prefix, mark.before))
        return Operation(namespace, agent_id, ERASED, _JSON, value)
    if isinstance(mark, Lease):
        key = LEASE + mark.name
        if mark.ttl_us == 0:
            return Operation(namespace, agent_id, key, _TOMBSTONE, b"")
        return Operation(namespace, agent_id, key, _JSON, _encode((mark.holder, mark.ttl_us)))
    if isinstance(mark, Rule):
        key = _encode((mark.agent_prefix, mark.key_prefix)).decode()
        if mark.deleted:
            return Operation(namespace, RULES, key, _TOMBSTONE, b"")
        value = _encode((mark.versions, mark.duration_us))
        return Operation(namespace, RULES, key, _JSON, value)
    if mark.deleted:
        return Operation(namespace, CURSORS, mark.name, _TOMBSTONE, b"")
    value = _encode((mark.through, mark.agent_id, mark.prefix))
    return Operation(namespace, CURSORS, mark.name, _JSON, value)


def names_own_commit(transaction: Transaction) -> bool:
    """Whether a label names the commit of its own transaction."""
    # Runs for every transaction: the list alone rules out most.
    return _OWN_COMMIT in [one.value for one in transaction.operations] and any(
        one.value == _OWN_COMMIT and one.key.startswith(LABEL) for one in transaction.operations
    )


def with_own_commit(transaction: Transaction, commit_ts: int) -> Transaction:
    """Returns the transaction as committed then: labels of its own commit name that."""
    if not names_own_commit(transaction):
        return transaction
    value = _encode(commit_ts)
    operations = [
        structs.replace(one, value=value)
        if one.value == _OWN_COMMIT and one.key.startswith(LABEL)
        else one
        for one in transaction.operations
    ]
    return structs.replace(transaction, operations=tuple(operations))


def erases_and_removes(transaction: Transaction) -> bool:
    """Whether a transaction erases everything of an agent, and then removes it."""
    if len(transaction.operations) != 2:
        return False
    erasure, removal = transaction.operations
    agent = removal.namespace, removal.agent_id
    return removal.key == REMOVED and erasure == operation_of(*agent, Erasure())


def is_system_record(agent_id: str, key: str) -> bool:
    """Whether these are the names of a mark."""
    return key[:1] == PREFIX or agent_id[:1] == PREFIX


def has_system_records(transaction: Transaction) -> bool:
    """Whether a transaction may set a mark: a quick test for every transaction, no proof."""
    for operation in transaction.operations:
        if operation.key < _ORDINARY or operation.agent_id < _ORDINARY:
            return True
    return False


def fault_of(transaction: Transaction) -> str | None:
    """Checks the form of a transaction's marks; returns the fault in words, or None."""
    for operation in transaction.operations:
        if (
            not is_system_record(operation.agent_id, operation.key)
            or operation.action == Action.RENEW
        ):
            continue
        try:
            mark = decode_system_record(
                operation.agent_id, operation.key, operation.kind, operation.value
            )
        except ValueError as error:
            return str(error)
        if (operation.namespace == access.NAMESPACE) != isinstance(mark, AccessRecord):
            return f"no {display_name(operation.agent_id, operation.key)} is kept there"
        is_alone = len(transaction.operations) == 1 or erases_and_removes(transaction)
        if isinstance(mark, _ALONE) and not is_alone:
            what = display_name(operation.agent_id, operation.key)
            return (
                f"the {what} of agent {operation.agent_id!r} comes with other operations; commit "
                "it alone"
            )
    return None


def decode_system_record(agent_id: str, key: str, kind: int, value: bytes) -> SystemRecord:
    """Decodes a mark; ValueError if the names or the value are not those of a mark."""
    if agent_id == RULES:
        return rule_of(key, kind, value)
    if agent_id == access.AGENT:
        return access.decode_system_record(key, kind, value)
    if agent_id[:1] == PREFIX:
        if agent_id != CURSORS or key[:1] == PREFIX:
            raise ValueError(f"no mark is kept as key {key!r} of agent {agent_id!r}")
        if kind == _TOMBSTONE:
            return Cursor(key, 0, deleted=True)
        through, followed, prefix = _decoded(_decode_cursor, kind, value, f"cursor {key!r}")
        return Cursor(key, _number(through, f"cursor {key!r}", 0), followed, prefix)
    if key == FORK:
        what = f"the fork of agent {agent_id!r}"
        parent_id, commit_ts = _decoded(_decode_fork, kind, value, what)
        if parent_id[:1] == PREFIX:
            raise ValueError(f"{what} has the parent {parent_id!r}, which is nobody's agent")
        return Fork(parent_id, _number(commit_ts, what, 0))
    if key == REMOVED:
        if (kind, value) != (_JSON, b"null"):
            raise ValueError(f"the removal of agent {agent_id!r} holds something else than null")
        return Removal()
    if key == ERASED:
        return erasure_of(value) if kind == _JSON else erasure_of(b"")
    if key.startswith(LEASE):
        return _lease_of(key[len(LEASE) :], kind, value)
    if not key.startswith(LABEL):
        raise ValueError(f"no mark is kept as key {key!r}")
    name = key[len(LABEL) :]
    if kind == _TOMBSTONE:
        return Label(name, 0)
    what = f"label {name!r}"
    return Label(name, _number(_decoded(_decode_point, kind, value, what), what, 1))


def erasure_of(value: bytes) -> Erasure:
    """Decodes the value of an erasure's mark."""
    key, prefix, before = _decoded(_decode_erasure, _JSON, value, "the erasure")
    return Erasure(key, prefix, _number(before, "the erasure", 0))


def rule_of(key: str, kind: int, value: bytes) -> Rule:
    """Decodes a rule of retention."""
    what = f"the rule for {key}"
    agents, keys = _decoded(_decode_scope, _JSON, key.encode(), what)
    if kind == _TOMBSTONE:
        return Rule(agents, keys, deleted=True)
    versions, duration_us = _decoded(_decode_rule, kind, value, what)
    if min(versions, duration_us) < 0:
        raise ValueError(
            f"{what} keeps {versions} versions and {duration_us} us: give no less than 0"
        )
    return Rule(agents, keys, versions, duration_us)


def _lease_of(name: str, kind: int, value: bytes) -> Lease:
    if kind == _TOMBSTONE:
        return Lease(name)
    what = f"lease {name!r}"
    holder, ttl_us = _decoded(_decode_lease, kind, value, what)
    if not limits.LEASE_TTL_US_MIN <= ttl_us <= limits.LEASE_TTL_US_MAX:
        raise ValueError(
            f"{what} has a ttl of {ttl_us / 1e6:g} s; it must lie between "
            f"{limits.LEASE_TTL_US_MIN // 10**6} and {limits.LEASE_TTL_US_MAX // 10**6} s"
        )
    return Lease(name, holder, ttl_us)


def display_name(agent_id: str, key: str) -> str:
    """Names a key for people: the names of marks hold control characters."""
    if agent_id == CURSORS:
        return f"cursor {key}"
    if agent_id == RULES:
        return f"rule {key}"
    if agent_id == access.AGENT:
        return key.replace("/", " ", 1)
    if key == FORK:
        return "fork"
    if key == REMOVED:
        return "removal"
    if key == ERASED:
        return "erasure"
    if key == LEASE:
        return "claim"
    if key.startswith(LEASE):
        return f"lease {key[len(LEASE) :]}"
    return f"label {key[len(LABEL) :]}" if key.startswith(LABEL) else key


def _decoded(decode: Any, kind: int, value: bytes, what: str) -> Any:
    try:
        decoded = decode(value) if kind == _JSON else None
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        decoded = None
    if decoded is None or _encode(decoded) != value:
        raise ValueError(f"{what} holds something else than its mark")
    return decoded


def _number(number: int, what: str, least: int) -> int:
    if number < least:
        raise ValueError(f"{what} names the point {number}; it must be {least} at least")
    return number
