"""How a session treats each method, and where a request may be served."""

import copy
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from statehouse_proto.services import (
    ACCESS_SERVICE,
    CLUSTER_SERVICE,
    HISTORY_SERVICE,
    STATE_SERVICE,
    methods,
)
from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.session.retry import Rule
from statehouse._client.transport.channel import CallSpec
from statehouse._client.transport.framing import FIELDS

_SERVICES: Final = (STATE_SERVICE, HISTORY_SERVICE, CLUSTER_SERVICE, ACCESS_SERVICE)
METHODS: Final = {name: each for service in _SERVICES for name, each in methods(service).items()}
"""The methods of the protocol."""

_ALLOW_FOLLOWER_FIELD: Final = state.GetRequest(allow_follower=True).SerializeToString()
"""Appended to a GetRequest, the only read that arrives here already encoded."""


@dataclass(frozen=True, slots=True)
class Traits:
    """How a session treats one method."""

    spec: CallSpec
    rule: Rule
    has_values: bool = False
    """Its response may have the manifests of large values, which must then be downloaded."""
    is_short: bool = False
    """Its latency reflects the cluster's load, rather than the size of the result."""
    is_long: bool = False
    """A node may first have to index a namespace, which a busy one does slowly."""
    may_use_follower: bool = False
    """The setting `follower_reads` takes it off the leader."""
    is_traced: bool = True
    """It gets a span, if its request names a namespace."""
    reached_field: str = "served_at"
    """The field of its response with a commit_ts that the cluster has reached, if it has one."""


def _rows(
    names: str, rule: Rule, *, may_be_large: bool = False, **traits: Any
) -> dict[str, Traits]:
    """`may_be_large` marks the unary methods that return values."""
    spec = partial(CallSpec, probe=rule is Rule.NEVER, may_be_large=may_be_large)
    return {
        name: Traits(spec(METHODS[name], exchange_field=FIELDS.get(name)), rule, **traits)
        for name in names.split()
    }


_reads: Final = partial(_rows, rule=Rule.READ)

TRAITS: Final = {
    **_rows("Commit", Rule.OP_ID, is_short=True, reached_field="commit_ts"),
    **_reads("Get", has_values=True, may_be_large=True, may_use_follower=True, is_short=True),
    **_reads("GetMany", has_values=True, may_be_large=True, may_use_follower=True),
    **_reads("GetPart", may_be_large=True, is_traced=False),
    **_reads("Scan ReadMany", has_values=True, may_use_follower=True),
    **_reads("ListKeys", may_use_follower=True),
    **_reads("Replay Versions Blame Explain Impact Diff RecentAgents RecentRuns", has_values=True),
    **_reads("ListAttributeHistory FindMemories", is_long=True),
    **_reads(
        "ListAgents ListNamespaces ListLeases Resolve Activity ListLabels Lineage"
        " GetCursor ListCursors ListRules PreviewRule Verify ListAccess CheckAccess ReplayAccess"
        " PreviewErasure ListErasures Status GetLoad CopyState RecordBackup GetAttributes"
        " FindAgents FindText GetIdempotencyKey ListOwnerships IdleAgents"
        " RecordErasureExport"
    ),
    **_reads("WaitForLease RecordThreadExpiry", is_traced=False),
    # Nobody can read an upload, and the cluster discards a duplicate when it has been idle.
    **_rows("BeginUpload UploadPart AbortUpload", Rule.READ, is_traced=False),
    # It changes no data.
    **_rows("CommitNoOp", Rule.READ),
    # It carries other calls, and each follows its own rule.
    **_rows("Exchange", Rule.NEVER),
    # A retry would report a successful initialization as a rejection.
    **_rows("Initialize", Rule.NEVER),
    # Progress of a second attempt would be mistaken for the first's.
    **_rows("AddMember", Rule.NEVER),
    # A delayed attempt could undo a later update.
    **_rows("UpdateMember", Rule.NEVER),
    # A retry would report a successful removal as a rejection.
    **_rows("RemoveMember", Rule.NEVER),
    # A retry could transfer leadership a second time.
    **_rows("TransferLeadership", Rule.NEVER),
}


def method_of(request: Any) -> str:
    """``GetRequest`` -> ``Get``."""
    return type(request).__name__.removesuffix("Request")


def is_stale(request: Any) -> bool:
    """Return whether any node may serve the request, even one that lags."""
    return bool(getattr(request, "consistency", 0) == common.CONSISTENCY_STALE)


def is_load_balanced(request: Any) -> bool:
    """Return whether such requests are distributed round-robin over the nodes."""
    return getattr(request, "allow_follower", False) or is_stale(request)


def for_leader(request: Any) -> Any:
    """Return the request in a form that a follower redirects, so that the leader is found."""
    if not getattr(request, "allow_follower", False):
        return request
    request = copy.copy(request)
    request.allow_follower = False
    return request


def for_follower(request: Any) -> Any:
    """Return the request in a form that a follower serves, once it has caught up."""
    if isinstance(request, bytes):
        return request + _ALLOW_FOLLOWER_FIELD
    request = copy.copy(request)
    request.allow_follower = True
    return request
