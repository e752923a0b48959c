"""Says which rights each method needs, and each operation of a transaction.

A method that stands here without needs is for every user.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    V1_SERVICE,
)

from statehouse_server.core import system_records
from statehouse_server.core.model import Action
from statehouse_server.core.system_records.access import ADMIN, ERASE, OPERATE, READ, WRITE
from statehouse_server.rpc.auth.permissions import Need

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from statehouse_server.core.model import Operation, Transaction

Needs = Callable[[Any], Iterable[Need]]
"""What a request needs."""


def _nothing(_: Any) -> Iterable[Need]:
    return ()


def _fixed(*needs: Need) -> Needs:
    return lambda _: needs


def _agent(request: Any) -> Iterable[Need]:
    return (Need(READ, request.namespace, request.agent_id),)


def _keys(request: Any) -> Iterable[Need]:
    return _agent(request) if tells_of_agent(request) else ()


def tells_of_agent(request: Any) -> bool:
    """Whether a GetMany tells more than the last commit: without keys it may name a label."""
    return bool(request.keys) or request.at.HasField("label") or request.HasField("verified")


def _agent_or_all(request: Any) -> Iterable[Need]:
    """Reads one agent, or all of the namespace."""
    return (Need(READ, request.namespace, request.agent_id, bool(request.agent_id)),)


def _beginning(request: Any) -> Iterable[Need]:
    """Reads all agents with the prefix."""
    return (Need(READ, request.namespace, request.prefix, False),)


def _namespace(request: Any) -> Iterable[Need]:
    return (Need(READ, request.namespace, "", False),)


def _agent_if_named(request: Any) -> Iterable[Need]:
    """An agent's labels, faults and runs are not for everybody.

    Without an agent, numbers and hashes are; and of runs the service leaves out those of others.
    """
    return _agent(request) if request.agent_id else ()


def _queries(request: Any) -> Iterable[Need]:
    return [Need(READ, query.namespace, query.agent_id) for query in request.queries]


def _both_agents(request: Any) -> Iterable[Need]:
    other = request.other_agent_id or request.agent_id
    return Need(READ, request.namespace, request.agent_id), Need(READ, request.namespace, other)


def _replay(request: Any) -> Iterable[Need]:
    if not (request.namespace or request.proof_only):
        # Everything has the changes of users and roles in it, too.
        return Need(READ), Need(ADMIN)
    # A proof holds the names of all that the transaction wrote, and of what it had read.
    if request.with_proof or request.proof_only:
        return (Need(READ),)
    return _agent_or_all(request)


def _lease(request: Any) -> Iterable[Need]:
    return (Need(WRITE, request.namespace, request.agent_id),)


ADD: Final = Action.ADD.value

BY_OPERATION: Final[Needs] = _nothing
"""`needs_of` says it, for each transaction."""
BY_ROW: Final[Needs] = _nothing
"""The service leaves out, or refuses, what the caller may not read."""
BY_LEADER: Final[Needs] = _nothing
"""The native call that it becomes needs it, wherever the leader is."""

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
        "RecentAgents": _beginning,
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
    """What a checked transaction needs: to write what it writes, and to read what it is about.

    A condition needs the right to read, for its failure tells what is there; so does a sum.
    """
    for operation in transaction.operations:
        if system_records.is_system_record(operation.agent_id, operation.key):
            yield from _of_mark(operation)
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
    for one in transaction.ranges:
        yield Need(READ, one.namespace, one.agent_id)


def _of_mark(operation: Operation) -> Iterator[Need]:
    namespace, agent_id, key = operation.namespace, operation.agent_id, operation.key
    if namespace == system_records.access.NAMESPACE:
        yield Need(ADMIN)
    elif agent_id == system_records.RULES:
        yield Need(ADMIN, namespace, "", False)
    elif agent_id == system_records.CURSORS:
        mark = system_records.decode_system_record(agent_id, key, operation.kind, operation.value)
        # A deletion names no agent: the caller checks it against the stored cursor.
        if isinstance(mark, system_records.Cursor) and not mark.deleted:
            yield Need(READ, namespace, mark.agent_id, bool(mark.agent_id))
    elif key in (system_records.REMOVED, system_records.ERASED):
        yield Need(ERASE, namespace, agent_id)
    else:
        yield Need(WRITE, namespace, agent_id)
        if key == system_records.FORK:
            mark = system_records.decode_system_record(
                agent_id, key, operation.kind, operation.value
            )
            yield Need(
                READ, namespace, mark.parent_id if isinstance(mark, system_records.Fork) else ""
            )
