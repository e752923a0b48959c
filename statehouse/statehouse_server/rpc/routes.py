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


def state_handlers(make: Handlers, state: StateService) -> MethodHandlers:
    """Handlers of statehouse.v2.StateService; a commit that times out may still be committed."""
    method, unknown = methods(STATE_SERVICE), Reason.OUTCOME_UNKNOWN
    return {
        "Commit": make.unary(
            method["Commit"], state.commit, late=unknown, pass_caller=True, is_large=True
        ),
        "Get": make.read(method["Get"], state.get),
        "GetMany": make.read(method["GetMany"], state.get_many),
        "ListKeys": make.stream(method["ListKeys"], state.list_keys),
        "Scan": make.stream(method["Scan"], state.scan),
        "ReadMany": make.stream(method["ReadMany"], state.read_many),
        "ListAgents": make.stream(method["ListAgents"], state.list_agents, pass_caller=True),
        "ListLeases": make.stream(method["ListLeases"], state.list_leases),
        "WaitForLease": make.unary(method["WaitForLease"], state.wait_for_lease),
        "ListNamespaces": make.stream(
            method["ListNamespaces"], state.list_namespaces, pass_caller=True
        ),
        "Replay": make.stream(method["Replay"], state.replay, pass_caller=True),
    }


def history_handlers(
    make: Handlers, history: HistoryService, recent: RecentActivity
) -> MethodHandlers:
    """Handlers of statehouse.v2.HistoryService."""
    method = methods(HISTORY_SERVICE)
    return {
        "Resolve": make.read(method["Resolve"], history.resolve),
        "Versions": make.stream(method["Versions"], history.versions),
        "Activity": make.read(method["Activity"], recent.activity),
        "RecentAgents": make.stream(method["RecentAgents"], recent.recent_agents),
        "RecentRuns": make.stream(method["RecentRuns"], recent.recent_runs, pass_caller=True),
        "Blame": make.stream(method["Blame"], history.blame),
        "Explain": make.stream(method["Explain"], history.explain, pass_caller=True),
        "Diff": make.stream(method["Diff"], history.diff),
        "ListLabels": make.stream(method["ListLabels"], history.list_labels),
        "Lineage": make.read(method["Lineage"], history.lineage, pass_caller=True),
        "GetCursor": make.read(method["GetCursor"], history.get_cursor, pass_caller=True),
        "ListCursors": make.stream(method["ListCursors"], history.list_cursors, pass_caller=True),
        "ListRules": make.read(method["ListRules"], history.list_rules),
        "PreviewRule": make.stream(method["PreviewRule"], history.preview_rule),
        "PreviewErasure": make.stream(
            method["PreviewErasure"], history.preview_erasure, pass_caller=True
        ),
        "Verify": make.stream(method["Verify"], history.verify),
    }


def access_handlers(make: Handlers, access: AccessService, replays: Replays) -> MethodHandlers:
    """Handlers of statehouse.v2.AccessService."""
    method = methods(ACCESS_SERVICE)
    return {
        "ListAccess": make.read(method["ListAccess"], access.list_access),
        "CheckAccess": make.unary(method["CheckAccess"], access.check_access, pass_caller=True),
        "ReplayAccess": make.stream(method["ReplayAccess"], replays.replay_access),
    }


def cluster_handlers(make: Handlers, cluster: ClusterService) -> MethodHandlers:
    """Handlers of statehouse.v2.ClusterService; a change that times out may still be made."""
    method = methods(CLUSTER_SERVICE)
    unknown = Reason.OUTCOME_UNKNOWN
    return {
        "Status": make.unary(method["Status"], cluster.status),
        "AddMember": make.stream(method["AddMember"], cluster.add_member, late=unknown),
        "RemoveMember": make.unary(method["RemoveMember"], cluster.remove_member, late=unknown),
        "TransferLeadership": make.unary(
            method["TransferLeadership"], cluster.transfer_leadership, late=unknown
        ),
        "CopyState": make.stream(method["CopyState"], cluster.copy_state),
    }


def v1_handlers(make: Handlers, gateway: V1Gateway) -> MethodHandlers:
    """Handlers of statehouse.v1.StatehouseService. Its errors start with "<Method> failed: "."""
    method = methods(V1_SERVICE)
    calls: dict[str, Unary] = {
        "Health": gateway.health,
        "Version": gateway.version,
        "Delete": gateway.delete,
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
    unknown = Reason.OUTCOME_UNKNOWN
    handlers = {
        "Write": make.unary(
            method["Write"], gateway.write, prefix=prefix["Write"], is_large=True, expands=True
        ),
        "BeginTransaction": make.unary(
            method["BeginTransaction"],
            gateway.begin,
            prefix=prefix["BeginTransaction"],
            pass_connection=True,
        ),
        "Commit": make.unary(
            method["Commit"],
            gateway.commit,
            late=unknown,
            prefix=prefix["Commit"],
            pass_caller=True,
        ),
        "Replay": make.stream(
            method["Replay"], gateway.replay, prefix=prefix["Replay"], pass_caller=True
        ),
    }
    for name, call in calls.items():
        handlers[name] = make.unary(method[name], call, prefix=prefix[name])
    for name, read in reads.items():
        handlers[name] = make.read(method[name], read, prefix=prefix[name], pass_caller=True)
    return handlers


def service_of(name: str, handlers: MethodHandlers) -> grpc.GenericRpcHandler[Any, Any]:
    """Build the named service. Raises ValueError if a method has no handler."""
    missing = methods(name).keys() - handlers.keys()
    if missing:
        raise ValueError(f"{name} has no handler for {sorted(missing)}")
    return grpc.method_handlers_generic_handler(name, handlers)
