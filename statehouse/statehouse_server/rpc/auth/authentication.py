"""Authenticates clients, and keeps the current RBAC rules that authorize their calls.

A linearizable read is authorized again after its read barrier, so that it cannot use a permission
whose revocation was already acknowledged. Open streams are authorized again with each message.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Final

from statehouse._shared.node_messages import NOT_ADDED
from statehouse_cluster.interfaces import UNINITIALIZED

from statehouse_server.core import access
from statehouse_server.core.access import Access
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.rpc.auth.authorization import Caller, Denials, ForwardedCaller, KnownCaller
from statehouse_server.rpc.auth.bootstrap_admin import BootstrapAdmin
from statehouse_server.rpc.auth.identity import (
    BOTH,
    CERTIFICATES,
    FOR_USER,
    HEADER,
    SCHEME,
    TOKENS,
    Context,
    OwnerOf,
    Owners,
    header_of,
    user_of,
)
from statehouse_server.rpc.auth.permissions import NODE, AccessRules, digest_of
from statehouse_server.rpc.backend import Backend
from statehouse_server.status import Phase

_CATCH_UP_S: Final = 0.5
"""The timeout for catching up with the leader. Shorter than a client's timeout for one node."""
_LEADER_SILENT_S_MAX: Final = 0.5
"""A leader whose Raft thread has been blocked for longer may be replaced without noticing."""


class AccessController:
    """Enforces the access rules on one node."""

    def __init__(
        self,
        backend: Backend,
        clients: str,
        now_us: Callable[[], int],
        last_commit_ts: Callable[[], Awaitable[int]],
        max_stale_read_time_s: float,
        owner_of: OwnerOf | None = None,
        bootstrap: BootstrapAdmin | None = None,
    ) -> None:
        """Create the access controller.

        Args:
            clients: How clients authenticate: CERTIFICATES, TOKENS or BOTH.
            last_commit_ts: Returns a commit_ts no older than the leader's latest at the call.
            max_stale_read_time_s: How long to serve stale reads without a leader. 0: no limit.
            owner_of: Maps certificate names to an owner, if they are not the default names.
            bootstrap: Knows the first admin's token.
        """
        self._bootstrap = bootstrap
        self._max_stale_read_time_s = max_stale_read_time_s
        self.owners = Owners(owner_of)
        self.backend = backend
        self.now_us = now_us
        self.denials = Denials()
        self._clients = clients
        self._access: Access | None = None
        self.known_rules = AccessRules(access.Access())
        """The cached result of `rules`."""
        self._last_commit_ts = last_commit_ts
        self._query_lock = asyncio.Lock()
        self._last_query = -math.inf, 0
        """When the leader was last queried, and the commit_ts it returned."""

    def rules(self) -> AccessRules:
        """The rules as this node has applied them; the same object until they change."""
        current = self.backend.access()
        if current is not self._access:
            self._access, self.known_rules = current, AccessRules(current, self.known_rules)
        return self.known_rules

    def node_token(self) -> str:
        """The token this node sends to other nodes. Empty if its certificate is sufficient."""
        return "" if self._clients == CERTIFICATES else self.rules().node_token

    def require_recent_rules(self) -> None:
        """Raise RequestError for a stale read if this node may have missed a revocation."""
        limit_s, no_contact_s = self._max_stale_read_time_s, self.backend.leader_silent_s()
        if 0 < limit_s < no_contact_s and self.rules().exist:
            since = "since its start" if no_contact_s == math.inf else f"for {no_contact_s:.0f} s"
            raise RequestError(
                Reason.NOT_READY,
                f"this node has had no contact with a leader {since}, and may have missed revoked "
                "permissions; use another node, or reconnect this one to the cluster",
            )

    def is_first_admin_token(self, digest: bytes) -> bool:
        """Whether this token may initialize the cluster, which cannot store any token before."""
        return (
            not self.rules().exist
            and self.backend.phase is Phase.FORMING
            and self._bootstrap is not None
            and digest.hex() == self._bootstrap.read_digest()
        )

    def is_authenticated(self, header: str, certificate: bytes) -> bool:
        """Whether the token or the verified certificate is currently valid."""
        rules = self.rules()
        permissions, expires_at_us = rules.of_token(digest_of(header.removeprefix(SCHEME)))
        if permissions is not None and not 0 < expires_at_us <= self.now_us():
            return True
        owner, serial, not_before_s = self.owners.parse_certificate(certificate)
        name = owner.removeprefix("user/")
        return (
            bool(name)
            and self._is_authenticated(name)
            and not rules.is_revoked(owner, serial, not_before_s)
        )

    def _cached_caller(self, context: Context) -> KnownCaller | None:
        """The fast path: return the caller if the current rules have already accepted its token."""
        token_cache = self.rules().clients
        for name, value in context.invocation_metadata() or () if token_cache else ():
            if name == HEADER and value in token_cache:
                return KnownCaller(self, context, header=value, permissions=token_cache[value])
        return None

    async def caller(self, context: Context) -> Caller:
        """Authenticate a call. Raises RequestError on failure."""
        cached_caller = self._cached_caller(context)
        if cached_caller is not None:
            return cached_caller
        header = header_of(context, HEADER)
        if await self._uses_certificate(context, header):
            return await self._certificate_caller(context)
        return await self._token_caller(context, header)

    async def _uses_certificate(self, context: Context, header: str) -> bool:
        """Whether the certificate decides. Under BOTH, it never makes up for a bad token."""
        if self._clients != BOTH:
            return self._clients == CERTIFICATES
        if not header:
            return True
        # admin.toml holds both, and must work before its token is registered.
        return (
            self._bootstrap is not None
            and self.owners.owner(context) == access.ADMIN
            and not self.rules().has_token(digest := digest_of(header.removeprefix(SCHEME)))
            and await self._bootstrap.is_pending(digest.hex())
        )

    async def _certificate_caller(self, context: Context) -> Caller:
        owner = self.owners.owner(context)
        if not owner:
            self.denials.record("no certificate of a user", client=context.peer())
            problem = "the call has no token, and " if self._clients == BOTH else ""
            raise RequestError(
                Reason.NOT_AUTHENTICATED,
                f"{problem}the client certificate does not identify a user: it needs the URI "
                "statehouse://user/NAME, or a name that matches `cert_name_patterns`",
            )
        try:
            user = user_of(owner, header_of(context, FOR_USER))
        except RequestError:
            self.denials.record("only a node may act for a user", user=owner, client=context.peer())
            raise
        caller = (
            KnownCaller(self, context, user)
            if user == owner
            else ForwardedCaller(self, context, user, node=owner)
        )
        if not self._is_authenticated(caller.user):
            await self._catch_up()
        return caller

    async def _token_caller(self, context: Context, header: str) -> Caller:
        caller = KnownCaller(self, context, header=header)
        if self.is_first_admin_token(caller.digest):
            caller.permissions()
            return caller
        if not self.rules().has_token(caller.digest):
            if self.backend.phase is Phase.FORMING:
                raise RequestError(
                    Reason.NOT_READY,
                    f"this node {UNINITIALIZED}. `cluster init` needs admin.toml, and the matching "
                    "file first-admin in the node's certificate directory",
                )
            if self.backend.phase is Phase.JOINING and not self.backend.status().cluster_id:
                raise RequestError(Reason.NOT_READY, f"this node {NOT_ADDED}; use another node")
            await self._catch_up()
        # Under BOTH, no user appears without an admin's action, so the token is simply invalid.
        if not self.rules().exist and self._clients == TOKENS:
            raise RequestError(
                Reason.NOT_READY,
                "this cluster has no users yet; the first is created from the file first-admin in "
                "a node's certificate directory: see `statehousectl cert admin`",
            )
        try:
            caller.permissions()
        except RequestError as error:
            if self._clients != BOTH or self.owners.owner(context) != access.ADMIN:
                raise
            # The nodes may lack first-admin, and then there is no other admin to ask.
            raise RequestError(
                error.reason,
                "the token is invalid, expired or revoked. If it is that of admin.toml, copy the "
                "file first-admin to each node's certificate directory; or delete its line "
                "`token`, to use only its certificate",
            ) from None
        return caller

    def _is_authenticated(self, user: str) -> bool:
        rules = self.rules()
        return not rules.exist or bool(rules.of_user(user)) or user.startswith(f"{NODE}/")

    async def _catch_up(self) -> None:
        """Wait until this node has applied every rule that was committed before this call.

        Raises NOT_READY on timeout, because until then an unknown user may simply be new.
        """
        if self.backend.is_leader() and self.backend.leader_silent_s() < _LEADER_SILENT_S_MAX:
            return
        clock = asyncio.get_running_loop().time
        arrived_at_s = clock()
        try:
            async with asyncio.timeout(_CATCH_UP_S):
                async with self._query_lock:
                    # Callers that arrived before a query share its result, so unauthenticated
                    # clients cause at most one query to the leader at a time.
                    if self._last_query[0] <= arrived_at_s:
                        self._last_query = clock(), await self._last_commit_ts()
                    _, leader_commit_ts = self._last_query
                await self.backend.wait_for_commit_after(leader_commit_ts - 1)
        except (RequestError, TimeoutError):
            raise RequestError(
                Reason.NOT_READY,
                "this node is lagging or has no leader, and may not know this user yet; use "
                "another node",
            ) from None
