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
from statehouse_server.rpc.auth.permissions import Requirement

RequirementsOf = Callable[[Any], Iterable[Requirement]]
"""Returns the permissions that a request requires."""


def _nothing(_: Any) -> Iterable[Requirement]:
    return ()


def _fixed(*requirements: Requirement) -> RequirementsOf:
    return lambda _: requirements


def _agent(request: Any) -> Iterable[Requirement]:
    return (Requirement(READ, request.namespace, request.agent_id),)


def _get_many(request: Any) -> Iterable[Requirement]:
    return _agent(request) if reveals_agent(request) else ()


def reveals_agent(request: Any) -> bool:
    """Whether a GetMany reveals more than the last commit. Without keys it may name a label."""
    return bool(request.keys) or request.at.HasField("label") or request.HasField("verified")


def _agent_or_all(request: Any) -> Iterable[Requirement]:
    """Require read permission on one agent, or on the whole namespace."""
    return (Requirement(READ, request.namespace, request.agent_id, bool(request.agent_id)),)


def _agent_prefix(request: Any) -> Iterable[Requirement]:
    """Require read permission on all agents with the prefix."""
    return (Requirement(READ, request.namespace, request.prefix, False),)


def _namespace(request: Any) -> Iterable[Requirement]:
    return (Requirement(READ, request.namespace, "", False),)


def _agent_if_named(request: Any) -> Iterable[Requirement]:
    """An agent's labels, verification errors and runs require read permission.

    Without an agent, commit numbers and hashes are public, and the service filters the runs.
    """
    return _agent(request) if request.agent_id else ()


def _queries(request: Any) -> Iterable[Requirement]:
    return [Requirement(READ, query.namespace, query.agent_id) for query in request.queries]


def _both_agents(request: Any) -> Iterable[Requirement]:
    other = request.other_agent_id or request.agent_id
    return *_agent(request), Requirement(READ, request.namespace, other)


def _replay(request: Any) -> Iterable[Requirement]:
    if not (request.namespace or request.proof_only):
        # The full log includes the changes to users and roles.
        return Requirement(READ), Requirement(ADMIN)
    # A proof contains the names of all keys that the transaction read or wrote.
    if request.with_proof or request.proof_only:
        return (Requirement(READ),)
    return _agent_or_all(request)


def _lease(request: Any) -> Iterable[Requirement]:
    return (Requirement(WRITE, request.namespace, request.agent_id),)


ADD: Final = Action.ADD.value

BY_OPERATION: Final[RequirementsOf] = _nothing
"""Determined per transaction by `requirements_of`."""
BY_ROW: Final[RequirementsOf] = _nothing
"""The service filters out, or rejects, what the caller may not read."""
BY_LEADER: Final[RequirementsOf] = _nothing
"""Checked by the leader, on the v2 call that this is translated to."""

_REQUIREMENTS_BY_SERVICE: Final[Mapping[str, Mapping[str, RequirementsOf]]] = {
    STATE_SERVICE: {
        "Commit": BY_OPERATION,
        "Get": _agent,
        "GetMany": _get_many,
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
        "Impact": _agent,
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
        "ListErasures": _fixed(Requirement(READ)),
        "Verify": _agent_if_named,
    },
    CLUSTER_SERVICE: {
        "Status": _nothing,
        "Initialize": _fixed(Requirement(ADMIN)),
        "AddMember": _fixed(Requirement(OPERATE)),
        "UpdateMember": _fixed(Requirement(OPERATE)),
        "RemoveMember": _fixed(Requirement(OPERATE)),
        "TransferLeadership": _fixed(Requirement(OPERATE)),
        "RecordBackup": _fixed(Requirement(OPERATE), Requirement(READ)),
        "CommitNoOp": _fixed(Requirement(OPERATE)),
        "CopyState": _fixed(Requirement(OPERATE), Requirement(READ)),
    },
    ACCESS_SERVICE: {
        "ListAccess": _fixed(Requirement(ADMIN)),
        "CheckAccess": BY_ROW,
        "ReplayAccess": _fixed(Requirement(ADMIN)),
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

REQUIREMENTS: Final[Mapping[str, RequirementsOf]] = {
    f"/{service}/{name}": requirements
    for service, methods in _REQUIREMENTS_BY_SERVICE.items()
    for name, requirements in methods.items()
}
"""The requirements of each method, by its gRPC path."""


def requirements_of(transaction: Transaction) -> Iterator[Requirement]:
    """The permissions that a validated transaction requires.

    Preconditions and increments require read permission, because their results reveal the value.
    """
    for operation in transaction.operations:
        if system_records.is_system_record(operation.agent_id, operation.key):
            yield from _system_record_requirements(operation)
            continue
        yield Requirement(WRITE, operation.namespace, operation.agent_id)
        if operation.action == ADD:
            yield Requirement(READ, operation.namespace, operation.agent_id)
    for condition in transaction.preconditions:
        if not system_records.is_system_record(condition.agent_id, condition.key):
            yield Requirement(READ, condition.namespace, condition.agent_id)
        elif condition.agent_id[:1] != system_records.PREFIX:
            # A lease that must be held, or the version of a label.
            yield Requirement(WRITE, condition.namespace, condition.agent_id)
    for key_range in transaction.ranges:
        yield Requirement(READ, key_range.namespace, key_range.agent_id)


def _system_record_requirements(operation: Operation) -> Iterator[Requirement]:
    namespace, agent_id, key = operation.namespace, operation.agent_id, operation.key
    if namespace == access.NAMESPACE:
        yield Requirement(ADMIN)
    elif agent_id == system_records.RULES:
        yield Requirement(ADMIN, namespace, "", False)
    elif agent_id == system_records.CURSORS:
        record = system_records.record_of(operation)
        # A deletion names no agent: the caller checks it against the stored cursor.
        if isinstance(record, system_records.Cursor) and not record.deleted:
            yield Requirement(READ, namespace, record.agent_id, bool(record.agent_id))
    elif key in (system_records.REMOVED, system_records.ERASED):
        yield Requirement(ERASE, namespace, agent_id)
    else:
        yield Requirement(WRITE, namespace, agent_id)
        if key == system_records.FORK:
            record = system_records.record_of(operation)
            yield Requirement(
                READ, namespace, record.parent_id if isinstance(record, system_records.Fork) else ""
            )
