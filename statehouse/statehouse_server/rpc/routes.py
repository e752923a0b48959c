"""Maps every method of every gRPC service to its handler."""

from __future__ import annotations

from typing import Any

import grpc
from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    V1_SERVICE,
    methods,
)

from statehouse_server.core.errors import Reason
from statehouse_server.rpc.auth.service import AccessService
from statehouse_server.rpc.handlers import Handlers, Unary
from statehouse_server.rpc.services.activity import RecentActivity
from statehouse_server.rpc.services.cluster import ClusterService
from statehouse_server.rpc.services.history import HistoryService
from statehouse_server.rpc.services.replay import Replays
from statehouse_server.rpc.services.state import StateService
from statehouse_server.rpc.v1.gateway import V1Gateway

MethodHandlers = dict[str, "grpc.RpcMethodHandler[Any, Any]"]


def state_handlers(factory: Handlers, state: StateService) -> MethodHandlers:
    """Handlers of statehouse.v2.StateService; a commit that times out may still be committed."""
    method, outcome_unknown = methods(STATE_SERVICE), Reason.OUTCOME_UNKNOWN
    return {
        "Commit": factory.unary(
            method["Commit"],
            state.commit,
            timeout_reason=outcome_unknown,
            pass_caller=True,
            is_large=True,
        ),
        "Get": factory.read(method["Get"], state.get),
        "GetMany": factory.read(method["GetMany"], state.get_many),
        "ListKeys": factory.stream(method["ListKeys"], state.list_keys),
        "Scan": factory.stream(method["Scan"], state.scan),
        "ReadMany": factory.stream(method["ReadMany"], state.read_many),
        "ListAgents": factory.stream(method["ListAgents"], state.list_agents, pass_caller=True),
        "ListLeases": factory.stream(method["ListLeases"], state.list_leases),
        "WaitForLease": factory.unary(method["WaitForLease"], state.wait_for_lease),
        "ListNamespaces": factory.stream(
            method["ListNamespaces"], state.list_namespaces, pass_caller=True
        ),
        "Replay": factory.stream(method["Replay"], state.replay, pass_caller=True),
    }


def history_handlers(
    factory: Handlers, history: HistoryService, recent: RecentActivity
) -> MethodHandlers:
    """Handlers of statehouse.v2.HistoryService."""
    method = methods(HISTORY_SERVICE)
    return {
        "Resolve": factory.read(method["Resolve"], history.resolve),
        "Versions": factory.stream(method["Versions"], history.versions),
        "Activity": factory.read(method["Activity"], recent.activity),
        "RecentAgents": factory.stream(method["RecentAgents"], recent.recent_agents),
        "RecentRuns": factory.stream(method["RecentRuns"], recent.recent_runs, pass_caller=True),
        "Blame": factory.stream(method["Blame"], history.blame),
        "Explain": factory.stream(method["Explain"], history.explain, pass_caller=True),
        "Impact": factory.stream(method["Impact"], history.impact, pass_caller=True),
        "Diff": factory.stream(method["Diff"], history.diff),
        "ListLabels": factory.stream(method["ListLabels"], history.list_labels),
        "Lineage": factory.read(method["Lineage"], history.lineage, pass_caller=True),
        "GetCursor": factory.read(method["GetCursor"], history.get_cursor, pass_caller=True),
        "ListCursors": factory.stream(
            method["ListCursors"], history.list_cursors, pass_caller=True
        ),
        "ListRules": factory.read(method["ListRules"], history.list_rules),
        "PreviewRule": factory.stream(method["PreviewRule"], history.preview_rule),
        "PreviewErasure": factory.stream(
            method["PreviewErasure"], history.preview_erasure, pass_caller=True
        ),
        "ListErasures": factory.stream(method["ListErasures"], history.list_erasures),
        "Verify": factory.stream(method["Verify"], history.verify),
    }


def access_handlers(factory: Handlers, access: AccessService, replays: Replays) -> MethodHandlers:
    """Handlers of statehouse.v2.AccessService."""
    method = methods(ACCESS_SERVICE)
    return {
        "ListAccess": factory.read(method["ListAccess"], access.list_access),
        "CheckAccess": factory.unary(method["CheckAccess"], access.check_access, pass_caller=True),
        "ReplayAccess": factory.stream(method["ReplayAccess"], replays.replay_access),
    }


def cluster_handlers(factory: Handlers, cluster: ClusterService) -> MethodHandlers:
    """Handlers of statehouse.v2.ClusterService; a change that times out may still be made."""
    method = methods(CLUSTER_SERVICE)
    outcome_unknown = Reason.OUTCOME_UNKNOWN
    return {
        "Status": factory.unary(method["Status"], cluster.status),
        "Initialize": factory.unary(
            method["Initialize"], cluster.initialize, timeout_reason=outcome_unknown
        ),
        "AddMember": factory.stream(
            method["AddMember"], cluster.add_member, timeout_reason=outcome_unknown
        ),
        "UpdateMember": factory.unary(
            method["UpdateMember"], cluster.update_member, timeout_reason=outcome_unknown
        ),
        "RemoveMember": factory.unary(
            method["RemoveMember"], cluster.remove_member, timeout_reason=outcome_unknown
        ),
        "CommitNoOp": factory.unary(method["CommitNoOp"], cluster.commit_no_op),
        "TransferLeadership": factory.unary(
            method["TransferLeadership"],
            cluster.transfer_leadership,
            timeout_reason=outcome_unknown,
        ),
        "CopyState": factory.stream(method["CopyState"], cluster.copy_state),
        "RecordBackup": factory.unary(method["RecordBackup"], cluster.record_backup),
    }


def v1_handlers(factory: Handlers, gateway: V1Gateway) -> MethodHandlers:
    """Handlers of statehouse.v1.StatehouseService. Its errors start with "<Method> failed: "."""
    method = methods(V1_SERVICE)
    calls: dict[str, Unary] = {
        "Health": gateway.health,
        "Version": gateway.version,
        "Abort": gateway.abort,
    }
    reads: dict[str, Unary] = {
        "GetState": gateway.get_state,
        "GetStateAtVersion": gateway.get_state_at_version,
        "ListKeys": gateway.list_keys,
        "ScanPrefix": gateway.scan_prefix,
    }
    # Clients of this protocol search for words in "<Method> failed: <cause>".
    prefix = {name: f"{name} failed: " for name in method}
    outcome_unknown = Reason.OUTCOME_UNKNOWN
    handlers = {
        "Write": factory.unary(
            method["Write"],
            gateway.write,
            prefix=prefix["Write"],
            pass_caller=True,
            is_large=True,
            expands=True,  # The decoded request is much larger than the encoded one.
        ),
        "Delete": factory.unary(
            method["Delete"], gateway.delete, prefix=prefix["Delete"], pass_caller=True
        ),
        "BeginTransaction": factory.unary(
            method["BeginTransaction"],
            gateway.begin,
            prefix=prefix["BeginTransaction"],
            pass_connection=True,
            pass_caller=True,
        ),
        "Commit": factory.unary(
            method["Commit"],
            gateway.commit,
            timeout_reason=outcome_unknown,
            prefix=prefix["Commit"],
            pass_caller=True,
        ),
        "Replay": factory.stream(
            method["Replay"], gateway.replay, prefix=prefix["Replay"], pass_caller=True
        ),
    }
    for name, call in calls.items():
        handlers[name] = factory.unary(method[name], call, prefix=prefix[name])
    for name, read in reads.items():
        handlers[name] = factory.read(method[name], read, prefix=prefix[name], pass_caller=True)
    return handlers


def service_of(name: str, handlers: MethodHandlers) -> grpc.GenericRpcHandler[Any, Any]:
    """Build the named service. Raises ValueError if a method has no handler."""
    missing = methods(name).keys() - handlers.keys()
    if missing:
        raise ValueError(f"{name} has no handler for {sorted(missing)}")
    return grpc.method_handlers_generic_handler(name, handlers)
