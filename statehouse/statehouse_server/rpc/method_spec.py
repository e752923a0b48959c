"""The declaration of a method, which every path that carries the method follows.

Each path checks a call in the same order: quota, validation, permission.
"""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Final

from statehouse_proto.services import Method
from statehouse_proto.v2 import common_pb2

from statehouse_server.core.access import ADMIN, OPERATE
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.authorization import Caller
from statehouse_server.rpc.auth.requirements import RequirementsOf

_STALE: Final = common_pb2.CONSISTENCY_STALE
_READ_FIELDS: Final = frozenset({"consistency", "at_least"})
"""What `services/reads.py` takes from any request for which it opens a view."""
_RANGE_READ_FIELDS: Final = _READ_FIELDS | {"verified", "allow_follower"}


@dataclass(frozen=True, slots=True)
class MethodSpec:
    """How the server checks and serves one method."""

    method: Method
    handler: Callable[..., Any]
    """Takes a request that has passed the checks. It returns the response, or yields responses,
    which may be encoded. If the client streams, it takes the call's context and the caller."""
    validate: Callable[[Any], None] | None
    """Rejects a request that is invalid whatever the state."""
    requires: RequirementsOf
    _: KW_ONLY
    counts_as_read: bool = True
    """False for commits, which `submission` charges to their own quota."""
    counts_as_commit: bool = False
    """True for the calls of an upload, each of which is a log entry."""
    leader_only: bool = False
    """Whether only the leader serves it. That also holds for any linearizable read."""
    timeout_reason: Reason = Reason.DEADLINE_EXCEEDED
    """OUTCOME_UNKNOWN if a call that times out may still take effect."""
    error_prefix: str = ""
    pass_connection: bool = False
    """Pass the name of the client's connection to the handler, after the request."""
    pass_caller: bool = False
    """Pass the caller to the handler, as the last argument."""
    large_request: bool = False
    """Requests may be megabytes, so only a few are read at a time."""
    expands: bool = False
    """A decoded request may take ten times its size, so one is processed at a time."""
    large_response: bool = False
    """The single response may be megabytes, so it counts against the response budget."""
    rows: Callable[..., Any] | None = None
    """Evaluates a range read on a view, so that the exchange can serve a short one."""
    is_privileged: bool = field(init=False)
    """Whether the method is for operators, or only for admins. The node logs each such call."""

    def __post_init__(self) -> None:
        self._check_request_fields()
        verbs = {requirement.verb for requirement in self.requires(self.method.request())}
        object.__setattr__(self, "is_privileged", OPERATE in verbs or verbs == {ADMIN})

    def _check_request_fields(self) -> None:
        """Fail at start-up, because types cannot show that the shared read path lacks a field."""
        request = self.method.request.DESCRIPTOR
        fields = set(request.fields_by_name)
        if self.rows is not None:
            missing = _RANGE_READ_FIELDS - fields
        elif fields & _READ_FIELDS:
            missing = _READ_FIELDS - fields
        else:
            return
        if missing:
            raise ValueError(
                f"{request.name} lacks the fields {sorted(missing)}, which the node needs to serve"
                f" {self.method.name}: copy them from ScanRequest in proto/, and run"
                " scripts/tools/generate_proto.py"
            )

    def admit(self, caller: Caller, request: Any) -> None:
        """Charge a call to its caller's quota, and validate it. Raises RequestError."""
        if caller.is_restricted and self.counts_as_read:
            if getattr(request, "consistency", None) == _STALE:
                caller.require_recent_rules()
            try:
                caller.charge_read()
            except RequestError:
                self._defer_to_leader(caller, request)
                raise
        elif self.counts_as_commit:
            caller.charge_commit(request)
        if self.validate is not None:
            self.validate(request)

    async def authorize(self, caller: Caller, request: Any) -> None:
        """Raise RequestError unless the caller may make this call. `Caller.recheck` repeats it."""
        try:
            caller.require(self.requires(request))
        except RequestError:
            self._defer_to_leader(caller, request)
            if getattr(request, "consistency", _STALE) == _STALE:
                raise
            # A leader may lack a grant, because it was replaced or has yet to apply the commit.
            have_rules_changed = await caller.confirm_latest_rules()
            if not have_rules_changed:
                raise
            caller.require(self.requires(request))

    def _defer_to_leader(self, caller: Caller, request: Any) -> None:
        """Redirect a rejected call to the leader, which may have a newer rule that allows it."""
        if self.leader_only or getattr(request, "consistency", _STALE) != _STALE:
            caller.require_latest_rules()
