"""Judges what one client asks for, by the rules that hold now."""

from __future__ import annotations

import math
from contextlib import contextmanager
from functools import cache, cached_property
from itertools import islice
from typing import TYPE_CHECKING, Final

from statehouse_server.core import system_records
from statehouse_server.core.apply.retention.pins import MERGED, merged_agent
from statehouse_server.core.errors import Denied, LimitExceeded, Reason, RequestError
from statehouse_server.core.system_records import access
from statehouse_server.rpc.auth.identity import FOR_USER, HEADER, SCHEME
from statehouse_server.rpc.auth.permissions import NODE, AccessRules, Need, Rights, digest_of
from statehouse_server.rpc.auth.requirements import ADD, needs_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from statehouse_proto.v2.state_pb2 import CommitRequest

    from statehouse_server.core.model import Operation, Transaction
    from statehouse_server.core.query_results import CursorRow
    from statehouse_server.rpc.auth.authentication import Guard
    from statehouse_server.rpc.auth.identity import Context
    from statehouse_server.rpc.auth.quotas import QuotaExceeded

    Headers = tuple[tuple[str, str], ...] | None
    Merged = list[tuple[str, int]]

_LABELS_MAX: Final = 1024
"""How many labels of an agent are searched for what was merged into it."""


class Caller:
    """Who makes a call. This one need not prove who it is, and may do everything."""

    user = ""
    """Who the client has proven to be."""
    is_judged = False

    def spend_commit(self, request: CommitRequest) -> None:
        """Counts a transaction, valid or not; raises RequestError if it is one too many."""

    def judge(self, transaction: Transaction) -> None:
        """Refuses a transaction that needs more than the caller may; raises RequestError."""

    def spend_read(self) -> None:
        """Counts a call that is no commit; raises RequestError if it is one too many."""

    def spend_sent(self, size_bytes: int) -> float:
        """Counts a part of an answer; returns how many seconds the next one should wait."""
        return 0.0

    @contextmanager
    def following(self) -> Iterator[None]:
        """Counts an open watch stream; raises RequestError if it exceeds the quota."""
        yield

    def require(self, needs: Iterable[Need]) -> None:
        """Refuses a call that needs more than the caller may; raises RequestError."""

    def require_read(self, namespace: str, agent_id: str) -> None:
        """Refuses to let the caller read an agent, or without a name all; raises RequestError."""

    def recheck(self) -> None:
        """Judges a call again if the rules have changed; raises RequestError."""

    def require_recent_rules(self) -> None:
        """Refuses a stale read if a revocation may not have arrived here; raises RequestError."""

    def sees(self, namespace: str, agent_id: str) -> bool:
        """Whether the caller may read an agent, or without a name all of them."""
        return True

    def sees_any_of(self, namespace: str) -> bool:
        """Whether the caller may read anything in the namespace."""
        return True

    def may_erase(self, namespace: str, agent_id: str) -> bool:
        """Whether the caller may erase and remove an agent."""
        return True

    def credentials(self) -> Headers:
        """What lets this node make a call to another one for the caller; None: as itself."""
        return None


ANYBODY: Final = Caller()


class KnownCaller(Caller):
    """A caller with a name, or with a token that leads to one."""

    is_judged = True
    # Class attributes, so that a call does not pay for them.
    _needs: Iterable[Need] = ()
    _rules: AccessRules | None = None
    _ends_at_us = 0
    _follows = False

    def __init__(
        self,
        guard: Guard,
        context: Context,
        user: str = "",
        *,
        header: str | None = None,
        rights: Rights | None = None,
    ) -> None:
        """The client has a certificate with a user's name, or sent a header with a token.

        rights: what the user may do by the rules that the guard knows.
        """
        self.user = user
        self._guard = guard
        self._context = context
        self._header = header
        self._rights = rights
        if rights is not None:
            self.user, self._rules = rights.user, guard.known_rules

    @cached_property
    def digest(self) -> bytes:
        """Of the token; empty if there is none to ask for."""
        return b"" if self._header is None else digest_of(self._header.removeprefix(SCHEME))

    def rights(self) -> Rights | None:
        """What the caller may do now; None: everything, for there are no rules.

        Raises RequestError if the user no longer exists.
        """
        rules = self._guard.rules()
        if rules is not self._rules or self._ends_at_us:
            self._rights = self._recognised(rules)
            self._rules = rules
        return self._rights

    def _recognised(self, rules: AccessRules) -> Rights | None:
        if self.digest:
            rights, self._ends_at_us = rules.of_token(self.digest)
            if rights is None or 0 < self._ends_at_us <= self._guard.now_us():
                self._guard.denials.note(client=self._context.peer())
                raise RequestError(
                    Reason.NOT_AUTHENTICATED,
                    "this token does not count, or no longer; ask an admin for another one: "
                    "statehousectl token create",
                )
            self.user = rights.user
            if self._header and not self._ends_at_us:
                rules.clients[self._header] = rights
            return rights
        if not rules.exist:
            return None
        if any(rules.banned) and rules.bans(*self._guard.owners.certificate(self._context)):
            raise RequestError(
                Reason.NOT_AUTHENTICATED, "this certificate is banned; ask for another"
            )
        if self.user.startswith(f"{NODE}/"):
            return Rights(self.user)
        known = rules.of_user(self.user)
        if known is None:
            raise RequestError(
                Reason.NOT_PERMITTED,
                f"{self.user or 'this client'} is no user of the cluster; an admin can change "
                f"that: statehousectl user set {self.user or 'NAME'} --role ROLE",
                denied=Denied(self.user, "", "*"),
            )
        return known

    def require(self, needs: Iterable[Need]) -> None:
        self._needs, rights = needs, self.rights()
        if rights is not None:
            for need in needs:
                if not rights.allow(need):
                    raise self._denied(need)

    def recheck(self) -> None:
        if self._guard.rules() is not self._rules or self._ends_at_us:
            self.require(self._needs)
            if self._follows:
                self._check_followers()

    def require_recent_rules(self) -> None:
        self._guard.require_recent_rules()

    def require_read(self, namespace: str, agent_id: str) -> None:
        rights = self.rights()
        if rights is not None and not rights.may_read(namespace, agent_id):
            raise self._denied(Need(access.READ, namespace, agent_id, bool(agent_id)))

    def sees(self, namespace: str, agent_id: str) -> bool:
        try:
            rights = self.rights()
        except RequestError:
            # This user no longer exists, which must not fail the others of a shared answer.
            return False
        return rights is None or rights.may_read(namespace, agent_id)

    def sees_any_of(self, namespace: str) -> bool:
        rights = self.rights()
        return rights is None or rights.may_read_any_of(namespace)

    def may_erase(self, namespace: str, agent_id: str) -> bool:
        rights = self.rights()
        return rights is None or rights.allow(Need(access.ERASE, namespace, agent_id))

    def credentials(self) -> Headers:
        if self._header:
            return ((HEADER, self._header),)
        return ((FOR_USER, self.user),) if self.user else None

    def _denied(self, need: Need) -> RequestError:
        self._guard.denials.note(
            user=self.user, verb=need.verb, scope=need.scope, client=self._context.peer()
        )
        return RequestError(
            Reason.NOT_PERMITTED,
            f"{self.user} may not {need}; an admin can change that: statehousectl role set",
            denied=Denied(self.user, need.verb, need.scope),
        )

    def spend_read(self) -> None:
        rights = self._rights
        if rights is not None and rights.quota is not None:
            self._refuse(rights.budget.read(rights.quota))

    def spend_sent(self, size_bytes: int) -> float:
        rights = self._rights
        if rights is None or rights.quota is None:
            return 0.0
        return rights.budget.send(rights.quota, size_bytes)

    @contextmanager
    def following(self) -> Iterator[None]:
        rights = self.rights()
        if rights is None:
            yield
            return
        self._follows = True
        rights.budget.followers += 1
        try:
            self._check_followers()
            yield
        finally:
            rights.budget.followers -= 1

    def _check_followers(self) -> None:
        rights = self._rights
        if rights is not None and rights.quota is not None:
            self._refuse(rights.budget.follow(rights.quota))

    def _refuse(self, excess: QuotaExceeded | None) -> None:
        """Refuses what is beyond a quota, if anything is."""
        if excess is None:
            return
        self._guard.backend.counts.refuse_by_quota(excess.name)
        self._guard.denials.note(user=self.user, quota=excess.name, client=self._context.peer())
        advice = f"try again in {excess.wait_s:.3f} s" if excess.wait_s else "end another one first"
        raise RequestError(
            Reason.OVERLOADED,
            f"{self.user} has used up {excess.name} = {excess.maximum}, the quota of a role; "
            f"{advice}",
            limit=LimitExceeded(excess.name, excess.maximum, excess.actual),
            retry_after_ms=math.ceil(excess.wait_s * 1000),
        )

    def spend_commit(self, request: CommitRequest) -> None:
        # A leader that is ready has applied every change of the rules that was acknowledged.
        self._guard.backend.require_leading()
        rights = self.rights()
        if rights is not None and rights.quota is not None:
            self._refuse(rights.budget.commit(rights.quota, request.ByteSize()))

    def judge(self, transaction: Transaction) -> None:
        rights = self.rights()
        if rights is None:
            self._check_beginning(transaction)
            return
        known = rights.writable
        if not (transaction.preconditions or transaction.ranges):
            for operation in transaction.operations:
                place = operation.namespace, operation.agent_id
                if place not in known or operation.key < "\x01" or operation.action == ADD:
                    break
            else:
                return
        for need in needs_of(transaction):
            is_write = need.verb == access.WRITE and need.exact
            allowed = rights.may_write(*need[1:3]) if is_write else rights.allow(need)
            if not allowed:
                raise self._denied(need)
        source = dict(transaction.metadata.extra).get("merge.source", "")
        contained = cache(lambda namespace: self._contained(rights, namespace, source))
        for operation in transaction.operations:
            if operation.agent_id == system_records.CURSORS:
                self._check_cursor(rights, operation)
            elif operation.key.startswith(system_records.LABEL) and operation.value:
                self._check_merged(rights, operation, contained)

    def _check_cursor(self, rights: Rights, operation: Operation) -> None:
        """Lets nobody move or delete the cursor of another reader, who would miss events."""
        namespace, name = operation.namespace, operation.key
        with self._guard.backend.applied() as view:
            cursor, owner = view.cursor(namespace, name), view.cursor_owner(namespace, name)
        if not operation.value and not _may_see(cursor, rights, namespace):
            # The error must not name the agent that the cursor follows.
            raise self._denied(Need(access.READ, namespace, "", False))
        need = Need(access.WRITE, namespace, "", False)
        if owner not in ("", self.user) and not rights.allow(need):
            raise self._denied(need)

    def _check_merged(
        self, rights: Rights, label: Operation, contained: Callable[[str], Merged]
    ) -> None:
        """Refuses to record a merge of what the user may not read: it would keep that history.

        What the merged agent had itself merged, or was forked from, comes with it.
        """
        namespace, merged = (
            label.namespace,
            merged_agent(label.key.removeprefix(system_records.LABEL)),
        )
        if merged is None or rights.may_read(namespace, merged):
            return
        if not any(one == merged and int(label.value) <= at for one, at in contained(namespace)):
            raise self._denied(Need(access.READ, namespace, merged))

    def _contained(self, rights: Rights, namespace: str, source: str) -> Merged:
        """What the source of a merge has of other agents, up to which commits."""
        if not rights.may_read(namespace, source):
            return []
        with self._guard.backend.applied() as view:
            forks = [(row.parent_id, row.commit_ts) for row in view.lineage(namespace, source)]
            # Everybody else waits meanwhile, and there may be any number.
            labels = islice(view.labels(namespace, source, prefix=MERGED), _LABELS_MAX)
            return forks + [(merged_agent(one.name) or "", one.commit_ts) for one in labels if one]

    def _check_beginning(self, transaction: Transaction) -> None:
        """Requires that users make themselves the first admin: else there might be none at all."""
        for operation in transaction.operations:
            if operation.agent_id == access.AGENT and operation.key != access.USERS + self.user:
                raise RequestError(
                    Reason.INVALID_ARGUMENT,
                    f"the first admin is whoever makes the first rule, and that is you: "
                    f"statehousectl user set {self.user} --role {access.ADMIN}",
                )


def _may_see(cursor: CursorRow | None, rights: Rights, namespace: str) -> bool:
    """Whether a user may read what a cursor follows.

    Any reader may see that a cursor is gone: the retry of a deletion finds it so.
    """
    if cursor is None or not cursor.exists:
        return rights.may_read_any_of(namespace)
    return rights.may_read(namespace, cursor.agent_id)
