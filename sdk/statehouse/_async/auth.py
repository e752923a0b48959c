"""Says who may do what."""

from __future__ import annotations

import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Unpack

from statehouse_proto.v2 import access_pb2

from statehouse import config
from statehouse._calls import auth, reads
from statehouse._calls.transaction import BaseTransaction, committed
from statehouse._session.drivers import AwaitingSession
from statehouse._wire import requests
from statehouse._wire.requests import checked_name, checked_number
from statehouse.errors import NotFoundError
from statehouse.models.auth import (
    NO_QUOTA,
    AccessCheck,
    AccessToken,
    RevocationChange,
    RoleChange,
    User,
    UserChange,
)
from statehouse.models.state import us_of_datetime

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from statehouse.models.auth import Access, Grant, Quota
    from statehouse.models.events import MetadataFields, ReplayEvent


class AsyncAuth:
    """Users, roles, tokens and certificate revocation, available as `AsyncStatehouse.auth`."""

    def __init__(self, session: AwaitingSession, client_config: config.ClientConfig) -> None:
        self._session = session
        self._config = client_config

    def _transaction(self, metadata: Mapping[str, Any]) -> BaseTransaction:
        return BaseTransaction(self._config.namespace, None, requests.metadata(**metadata))

    async def describe(self) -> Access:
        """All users and roles."""
        return await self._session.run(auth.access)

    async def check_access(
        self, verb: str, agent_id: str = "", *, user: str = "", namespace: str | None = None
    ) -> AccessCheck:
        """Whether a user (default: this client) may do this with an agent, or all of a namespace.

        verb: read, write, erase, operate or admin.
        """
        fields: dict[str, Any] = {"agent_id": agent_id} if agent_id else {}
        fields["namespace"] = self._config.namespace if namespace is None else namespace
        request = requests.build(access_pb2.CheckAccessRequest, **fields)
        request.user, request.verb = user, verb
        return await self._session.run(reads.model, request, AccessCheck)

    async def audit_log(self) -> list[ReplayEvent]:
        """Every change of users and roles, with who made it."""
        return await self._session.run(reads.items, access_pb2.ReplayAccessRequest(), "events")

    async def set_role(
        self,
        name: str,
        grants: Iterable[Grant] = (),
        quota: Quota = NO_QUOTA,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Makes or changes a role; returns the commit_ts. It counts for all its users at once."""
        for what, number in quota.to_dict().items():
            checked_number(number, what)
        mark = RoleChange(checked_name(name, "name"), tuple(grants), quota=quota)
        return await self._session.run(auth.set_role, self._transaction(metadata), mark)

    async def remove_role(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Removes a role that no user has; returns the commit_ts. Raises NotFoundError."""
        mark = RoleChange(checked_name(name, "name"), deleted=True)
        return await self._session.run(auth.set_role, self._transaction(metadata), mark)

    async def set_user(
        self, name: str, roles: Iterable[str], **metadata: Unpack[MetadataFields]
    ) -> int:
        """Makes a user, or gives it other roles; returns the commit_ts. Its tokens stay."""
        chosen = tuple(sorted(set(roles)))

        def change(user: User | None) -> UserChange:
            return UserChange(name, chosen, user.tokens if user else ())

        return await self._change_user(name, change, metadata)

    async def remove_user(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Removes a user with all tokens; returns the commit_ts. Raises NotFoundError."""

        def change(user: User | None) -> UserChange:
            return UserChange(_there(user, name).name, deleted=True)

        return await self._change_user(name, change, metadata)

    async def create_token(
        self, user: str, expires_at: datetime | None = None, **metadata: Unpack[MetadataFields]
    ) -> str:
        """Makes a token for a user. Only here is it ever shown: the cluster keeps a digest.

        Raises NotFoundError if there is no such user.
        """
        token_id = secrets.token_hex(4)
        token = f"sh_{token_id}_{secrets.token_urlsafe(32)}"
        expires_at_us = 0 if expires_at is None else us_of_datetime(expires_at)
        made = AccessToken(token_id, sha256(token.encode()).hexdigest(), expires_at_us)

        def change(known: User | None) -> UserChange:
            known = _there(known, user)
            return UserChange(user, known.roles, (*known.tokens, made))

        await self._change_user(user, change, metadata)
        return token

    def export_credentials(self, token: str) -> str:
        """The text of a file of credentials with this token: all that its user's client needs."""
        return config.credentials_with(self._config, token)

    async def revoke_token(self, token_id: str, **metadata: Unpack[MetadataFields]) -> int:
        """Ends a token at once, on open connections too; returns the commit_ts.

        Raises NotFoundError.
        """
        name = await self._session.run(auth.owner_of, token_id)

        def change(user: User | None) -> UserChange:
            user = _there(user, name)
            left = tuple(token for token in user.tokens if token.token_id != token_id)
            return UserChange(name, user.roles, left)

        return await self._change_user(name, change, metadata)

    async def revoke_certificate(self, serial: str, **metadata: Unpack[MetadataFields]) -> int:
        """Revoke a certificate by its hexadecimal serial number."""
        return await self._ban(RevocationChange(_normalized(serial)), metadata)

    async def unrevoke_certificate(self, serial: str, **metadata: Unpack[MetadataFields]) -> int:
        """Undo `revoke_certificate`."""
        return await self._ban(RevocationChange(_normalized(serial), deleted=True), metadata)

    async def revoke_certificates_before(
        self, owner: str, issued_before: datetime, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Revoke all certificates of one owner that became valid before a point in time."""
        cutoff_s = us_of_datetime(issued_before) // 10**6
        change = RevocationChange("", False, checked_name(owner, "owner"), cutoff_s)
        return await self._ban(change, metadata)

    async def unrevoke_certificates_before(
        self, owner: str, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Undo `revoke_certificates_before`."""
        return await self._ban(RevocationChange("", True, checked_name(owner, "owner")), metadata)

    async def _ban(self, mark: RevocationChange, metadata: Mapping[str, Any]) -> int:
        tx = self._transaction(metadata)
        tx._mark("", mark)
        what = f"the ban of {mark.serial or mark.owner}"
        return await self._session.run(committed, tx, what, "set it again: no harm is done")

    async def _change_user(self, name: str, change: Any, metadata: Mapping[str, Any]) -> int:
        def begin() -> Any:
            return self._transaction(metadata)

        return await self._session.run(auth.change_user, begin, checked_name(name, "name"), change)


def _normalized(serial: str) -> str:
    return checked_name(serial, "serial").replace(":", "").lower().lstrip("0")


def _there(user: User | None, name: str) -> User:
    if user is None:
        raise NotFoundError(f"there is no user {name!r}; `statehousectl access show` lists them")
    return user
