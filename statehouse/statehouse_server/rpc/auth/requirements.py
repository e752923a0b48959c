"""The permissions required by each method, and by each operation of a transaction.

A method without requirements is open to every authenticated user.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    V1_SERVICE,
)

from statehouse_server.core import access, system_records
from statehouse_server.core.access import ADMIN, ERASE, OPERATE, READ, WRITE
from statehouse_server.core.model import Action, Operation, Transaction
from statehouse_server.rpc.auth.permissions import Need

Needs = Callable[[Any], Iterable[Need]]
"""What a request needs."""


def _nothing(_: Any) -> Iterable[Need]:
    return ()


def _fixed(*needs: Need) -> Needs:
    return lambda _: needs


def _agent(request: Any) -> Iterable[Need]:
    return (Need(READ, request.namespace, request.agent_id),)


def _keys(request: Any) -> Iterable[Need]:
    return _agent(request) if reveals_agent(request) else ()


def reveals_agent(request: Any) -> bool:
    """Whether a GetMany reveals more than the last commit. Without keys it may name a label."""
    return bool(request.keys) or request.at.HasField("label") or request.HasField("verified")


def _agent_or_all(request: Any) -> Iterable[Need]:
    """Read one agent, or all of the namespace."""
    return (Need(READ, request.namespace, request.agent_id, bool(request.agent_id)),)


def _agent_prefix(request: Any) -> Iterable[Need]:
    """Read all agents with the prefix."""
    return (Need(READ, request.namespace, request.prefix, False),)


def _namespace(request: Any) -> Iterable[Need]:
    return (Need(READ, request.namespace, "", False),)


def _agent_if_named(request: Any) -> Iterable[Need]:
    """An agent's labels, verification errors and runs require read permission.

    Without an agent, commit numbers and hashes are public, and the service filters the runs.
    """
    return _agent(request) if request.agent_id else ()


def _queries(request: Any) -> Iterable[Need]:
    return [Need(READ, query.namespace, query.agent_id) for query in request.queries]


def _both_agents(request: Any) -> Iterable[Need]:
    other = request.other_agent_id or request.agent_id
    return Need(READ, request.namespace, request.agent_id), Need(READ, request.namespace, other)


def _replay(request: Any) -> Iterable[Need]:
    if not (request.namespace or request.proof_only):
        # The full log includes the changes to users and roles.
        return Need(READ), Need(ADMIN)
    # A proof holds the names of all that the transaction wrote, and of what it had read.
    if request.with_proof or request.proof_only:
        return (Need(READ),)
    return _agent_or_all(request)


def _lease(request: Any) -> Iterable[Need]:
    return (Need(WRITE, request.namespace, request.agent_id),)


ADD: Final = Action.ADD.value

BY_OPERATION: Final[Needs] = _nothing
"""Determined per transaction by `needs_of`."""
BY_ROW: Final[Needs] = _nothing
"""The service filters out, or rejects, what the caller may not read."""
BY_LEADER: Final[Needs] = _nothing
"""Checked by the leader, on the v2 call that this is translated to."""

_METHODS: Final[Mapping[str, Mapping[str, Needs]]] = {
    STATE_SERVICE: {
        "Commit": BY_OPERATION,
        "Get": _agent,
        "GetMany": _keys,
        "Exchange": BY_OPERATION,
        "ListKeys": _agent,
        "Scan": _agent,
        "ReadMany": _queries,
        "ListAgents": BY_ROW,
        "ListNamespaces": BY_ROW,
        "ListLeases": _agent_or_all,
        "WaitForLease": _lease,
        "Replay": _replay,
    },
    HISTORY_SERVICE: {
        "Resolve": _agent_if_named,
        "Versions": _agent,
        "Blame": _agent,
        "Explain": _agent,
        "Diff": _both_agents,
        "ListLabels": _agent,
        "Lineage": _agent,
        "GetCursor": BY_ROW,
        "ListCursors": BY_ROW,
        "Activity": _agent,
        "RecentAgents": _agent_prefix,
        "RecentRuns": _agent_if_named,
        "ListRules": _namespace,
        "PreviewRule": _namespace,
        "PreviewErasure": _agent,
        "Verify": _agent_if_named,
    },
    CLUSTER_SERVICE: {
        "Status": _nothing,
        "AddMember": _fixed(Need(OPERATE)),
        "RemoveMember": _fixed(Need(OPERATE)),
        "TransferLeadership": _fixed(Need(OPERATE)),
        "CopyState": _fixed(Need(OPERATE), Need(READ)),
    },
    ACCESS_SERVICE: {
        "ListAccess": _fixed(Need(ADMIN)),
        "CheckAccess": BY_ROW,
        "ReplayAccess": _fixed(Need(ADMIN)),
    },
    V1_SERVICE: {
        "Health": _nothing,
        "Version": _nothing,
        "BeginTransaction": _nothing,
        "Write": BY_LEADER,
        "Delete": BY_LEADER,
        "Commit": BY_LEADER,
        "Abort": _nothing,
        "GetState": BY_LEADER,
        "GetStateAtVersion": BY_LEADER,
        "ListKeys": BY_LEADER,
        "ScanPrefix": BY_LEADER,
        "Replay": BY_LEADER,
    },
}

NEEDS: Final[Mapping[str, Needs]] = {
    f"/{service}/{name}": needs
    for service, methods in _METHODS.items()
    for name, needs in methods.items()
}
"""By the path of the method."""


def needs_of(transaction: Transaction) -> Iterator[Need]:
    """The permissions that a validated transaction requires.

    Preconditions and increments require read permission, because their results reveal the value.
    """
    for operation in transaction.operations:
        if system_records.is_system_record(operation.agent_id, operation.key):
            yield from _system_record_needs(operation)
            continue
        yield Need(WRITE, operation.namespace, operation.agent_id)
        if operation.action == ADD:
            yield Need(READ, operation.namespace, operation.agent_id)
    for condition in transaction.preconditions:
        if not system_records.is_system_record(condition.agent_id, condition.key):
            yield Need(READ, condition.namespace, condition.agent_id)
        elif condition.agent_id[:1] != system_records.PREFIX:
            # A lease that must be held, or the version of a label.
            yield Need(WRITE, condition.namespace, condition.agent_id)
    for key_range in transaction.ranges:
        yield Need(READ, key_range.namespace, key_range.agent_id)


def _system_record_needs(operation: Operation) -> Iterator[Need]:
    namespace, agent_id, key = operation.namespace, operation.agent_id, operation.key
    if namespace == access.NAMESPACE:
        yield Need(ADMIN)
    elif agent_id == system_records.RULES:
        yield Need(ADMIN, namespace, "", False)
    elif agent_id == system_records.CURSORS:
        record = system_records.decode_system_record(agent_id, key, operation.kind, operation.value)
        # A deletion names no agent: the caller checks it against the stored cursor.
        if isinstance(record, system_records.Cursor) and not record.deleted:
            yield Need(READ, namespace, record.agent_id, bool(record.agent_id))
    elif key in (system_records.REMOVED, system_records.ERASED):
        yield Need(ERASE, namespace, agent_id)
    else:
        yield Need(WRITE, namespace, agent_id)
        if key == system_records.FORK:
            record = system_records.decode_system_record(
                agent_id, key, operation.kind, operation.value
            )
            yield Need(
                READ, namespace, record.parent_id if isinstance(record, system_records.Fork) else ""
            )
