"""Recognises clients, and judges each call by the rules that hold now.

A linearizable read is judged again once its state is known to be the latest, so that nobody reads
by a right whose end was acknowledged before. Open streams are judged with each message.
"""

from __future__ import annotations

import asyncio
import math
import time
from typing import TYPE_CHECKING, Final

from statehouse_proto.services import CLUSTER_SERVICE, STATE_SERVICE, methods
from statehouse_proto.v2 import common_pb2

from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.system_records import access
from statehouse_server.logs import Log
from statehouse_server.rpc.auth.authorization import KnownCaller
from statehouse_server.rpc.auth.identity import (
    FOR_USER,
    HEADER,
    SCHEME,
    Owners,
    header_of,
    user_of,
)
from statehouse_server.rpc.auth.permissions import NODE, AccessRules, digest_of
from statehouse_server.rpc.auth.requirements import NEEDS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from typing import Any

    from statehouse_server.core.system_records.access import Access
    from statehouse_server.rpc.auth.authorization import Caller
    from statehouse_server.rpc.auth.identity import Context, OwnerOf
    from statehouse_server.rpc.backend import Backend

CERTIFICATES: Final = "certificates"
TOKENS: Final = "tokens"

_log = Log("access")

_COMMITS: Final = {
    methods(service)[name].path
    for service, name in ((STATE_SERVICE, "Commit"), (STATE_SERVICE, "Exchange"))
}
"""These count as no read; the calls within an exchange are counted one by one."""
_OF_LEADER: Final = _COMMITS | {
    methods(service)[name].path
    for service, name in (
        (STATE_SERVICE, "WaitForLease"),
        (CLUSTER_SERVICE, "AddMember"),
        (CLUSTER_SERVICE, "RemoveMember"),
        (CLUSTER_SERVICE, "TransferLeadership"),
    )
}
"""What only a leader answers, beside reads that are not stale."""
_STALE: Final = common_pb2.CONSISTENCY_STALE
_DENIALS_A_SECOND_MAX: Final = 20
_LEARN_S: Final = 0.5
"""Shorter than clients wait for one node."""


class Guard:
    """The rules of access of one node."""

    def __init__(
        self,
        backend: Backend,
        clients: str,
        now_us: Callable[[], int],
        last_commit_ts: Callable[[], Awaitable[int]],
        max_stale_read_time_s: float = 0,
        owner_of: OwnerOf | None = None,
    ) -> None:
        """clients: how they prove who they are, by CERTIFICATES or TOKENS.

        last_commit_ts: asks the leader for the last commit, or a later one.
        max_stale_read_time_s: how long stale reads go on without a leader; 0: for ever.
        owner_of: says whose a certificate is, if not by names of this product.
        """
        self._max_stale_read_time_s = max_stale_read_time_s
        self.owners = Owners(owner_of)
        self.backend = backend
        self.now_us = now_us
        self.denials = Denials()
        self._by_token = clients == TOKENS
        self._access: Access | None = None
        self.known_rules = AccessRules(access.Access())
        """What `rules` returned last."""
        self._last_commit_ts = last_commit_ts
        self._asking = asyncio.Lock()
        self._answer = -math.inf, 0
        """When the leader was asked last, and what it said."""

    def rules(self) -> AccessRules:
        """The rules as this node has applied them; the same object until they change."""
        now = self.backend.access()
        if now is not self._access:
            self._access, self.known_rules = now, AccessRules(now, self.known_rules)
        return self.known_rules

    def node_token(self) -> str:
        """What this node shows to another one; empty: its certificate is enough."""
        return self.rules().node_token if self._by_token else ""

    def judge(self, caller: Caller, path: str, request: Any) -> None:
        """Refuses a call that the caller may not make; raises RequestError.

        request: None for a stream of calls, which are judged one by one.
        """
        is_stale = getattr(request, "consistency", None) == _STALE
        if is_stale:
            self.require_recent_rules()
        try:
            caller.require(NEEDS[path](request))
            if path not in _COMMITS:
                caller.spend_read()
        except RequestError:
            if not is_stale and (hasattr(request, "consistency") or path in _OF_LEADER):
                # The leader answers it, and may know a newer rule that allows it.
                self.backend.require_leading()
            raise

    def require_recent_rules(self) -> None:
        """Refuses stale reads if a revocation may not have arrived here; raises RequestError."""
        bound_s, silent_s = self._max_stale_read_time_s, self.backend.leader_silent_s()
        if 0 < bound_s < silent_s and self.rules().exist:
            since = "since its start" if silent_s == math.inf else f"for {silent_s:.0f} s"
            raise RequestError(
                Reason.NOT_READY,
                f"this node has heard no leader {since}, and may not know who lost the right to "
                "read; ask another node, or connect this one to the others again",
            )

    def knows(self, header: str, certificate: bytes) -> bool:
        """Whether somebody has a token or a verified certificate that counts now."""
        rules = self.rules()
        rights, ends_at_us = rules.of_token(digest_of(header.removeprefix(SCHEME)))
        if rights is not None and not 0 < ends_at_us <= self.now_us():
            return True
        owner, serial, began_s = self.owners.facts_of(certificate)
        name = owner.removeprefix("user/")
        return bool(name) and self._knows(name) and not rules.bans(owner, serial, began_s)

    def _known_client(self, context: Context) -> KnownCaller | None:
        """Who makes the call, if the present rules have judged this token before, as mostly."""
        clients = self.rules().clients
        for name, value in context.invocation_metadata() or () if clients else ():
            if name == HEADER and value in clients:
                return KnownCaller(self, context, header=value, rights=clients[value])
        return None

    async def caller(self, context: Context) -> Caller:
        """Who makes a call; raises RequestError if nobody can tell."""
        known = self._known_client(context)
        if known is not None:
            return known
        if not self._by_token:
            owner = self.owners.owner(context)
            if not owner:
                raise RequestError(
                    Reason.NOT_AUTHENTICATED,
                    "the certificate of this client names no user: it needs the URI "
                    "statehouse://user/NAME, or what the setting `cert_name_patterns` says",
                )
            caller = KnownCaller(self, context, user_of(owner, header_of(context, FOR_USER)))
            if not self._knows(caller.user):
                await self._learn_rules()
            return caller
        caller = KnownCaller(self, context, header=header_of(context, HEADER))
        if not self.rules().has_token(caller.digest):
            await self._learn_rules()
        if not self.rules().exist:
            raise RequestError(
                Reason.NOT_READY,
                "this cluster has no users yet; the first comes with the file first-admin in the "
                "folder of a node's certificate: see `statehousectl cert admin`",
            )
        caller.rights()
        return caller

    def _knows(self, user: str) -> bool:
        rules = self.rules()
        return not rules.exist or bool(rules.of_user(user)) or user.startswith(f"{NODE}/")

    async def _learn_rules(self) -> None:
        """Returns once this node has every rule that counted when it was asked.

        Raises NOT_READY if that takes long: until then this node cannot tell who is no user.
        """
        if self.backend.leads():
            return
        clock = asyncio.get_running_loop().time
        asked_at_s = clock()
        try:
            async with asyncio.timeout(_LEARN_S):
                async with self._asking:
                    # All who came before a question share its answer: strangers cost the leader
                    # no more than one at a time.
                    if self._answer[0] <= asked_at_s:
                        self._answer = clock(), await self._last_commit_ts()
                    _, last = self._answer
                await self.backend.wait_beyond(last - 1, stale=True)
        except (RequestError, TimeoutError):
            raise RequestError(
                Reason.NOT_READY,
                "this node lags behind or hears no leader, and may not know yet who is a user; ask "
                "another one",
            ) from None


class Denials:
    """Logs who was denied what: some each second, or strangers could fill the disk."""

    def __init__(self) -> None:
        self._second = self._count = 0

    def note(self, **facts: str) -> None:
        second = int(time.monotonic())
        if second != self._second:
            if self._count > _DENIALS_A_SECOND_MAX:
                _log.warning("Denied more calls", count=self._count - _DENIALS_A_SECOND_MAX)
            self._second, self._count = second, 0
        self._count += 1
        if self._count <= _DENIALS_A_SECOND_MAX:
            _log.warning("Denied a call", **facts)
