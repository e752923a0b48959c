# Generated from aio/auth.py by scripts/tools/generate_sync.py; do not edit.
"""Access control: users, roles, tokens and certificate revocation."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from functools import partial
from hashlib import sha256
from typing import Any, Unpack

from statehouse_proto.v2 import access_pb2

from statehouse import config
from statehouse._client.blocking.driver import Driver
from statehouse._client.blocking.group import Group
from statehouse._client.calls import auth, reads
from statehouse._client.calls.scope import Scope
from statehouse._client.calls.transactions.sending import committed
from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.wire.requests import checked_name, checked_number
from statehouse.errors import InvalidRequestError, NotFoundError
from statehouse.models.auth import (
    NO_QUOTA,
    Access,
    AccessCheck,
    AccessToken,
    Grant,
    Quota,
    RevocationChange,
    RoleChange,
    User,
    UserChange,
)
from statehouse.models.events import MetadataFields, ReplayEvent
from statehouse.models.state import us_of_datetime


class Auth(Group):
    """Role-based access control (RBAC), available as `Statehouse.auth`.

    The built-in roles are admin, operator, reader and writer. Permissions are not enforced until
    the first user exists.
    """

    def __init__(self, session: Driver, scope: Scope, client_config: config.ClientConfig) -> None:
        super().__init__(session, scope)
        self._config = client_config

    def _transaction(self, metadata: Mapping[str, Any]) -> BaseTransaction:
        if self._config.directory is not None:
            raise InvalidRequestError(
                "embedded mode has no users or roles, because the directory's owner may do"
                " everything; serve it with statehoused and connect to its host:port"
            )
        return self._scope.transaction(metadata)

    def describe(self) -> Access:
        """Return the cluster's access configuration.

        Returns:
            All users, roles and revoked certificates.

        Raises:
            PermissionDeniedError: The caller is not an admin.
        """
        self._scope.check_unpinned()
        return self._session.run(auth.access)

    def check_access(self, verb: str, agent_id: str = "", *, user: str = "") -> AccessCheck:
        """Check whether a user has a permission in the client's namespace.

        Args:
            verb: "read", "write", "erase", "operate" or "admin".
            agent_id: The agent; "" means the whole namespace.
            user: The user to check. Defaults to the caller.

        Returns:
            Whether it is allowed, and by which roles.

        Raises:
            PermissionDeniedError: The caller named another user, and is not an admin.
        """
        fields: dict[str, Any] = {"agent_id": agent_id} if agent_id else {}
        request = self._scope.request(access_pb2.CheckAccessRequest, **fields)
        request.user, request.verb = user, verb
        return self._session.run(reads.model, request, AccessCheck)

    def audit_log(self, *, with_retention: bool = False) -> list[ReplayEvent]:
        """Return the history of the access configuration.

        Args:
            with_retention: Include the changes to the retention rules of all namespaces. A rule for
                a whole namespace also trims the rule changes that later ones have replaced.

        Returns:
            One event per change to a user, role or revocation, with the user who made it.

        Raises:
            PermissionDeniedError: The caller is not an admin.
        """
        self._scope.check_unpinned()
        request = access_pb2.ReplayAccessRequest(with_retention=bool(with_retention))
        events: list[ReplayEvent] = self._session.run(reads.items, request, "events")
        return sorted(events, key=lambda event: event.commit_ts)

    def set_role(
        self,
        name: str,
        grants: Iterable[Grant] = (),
        quota: Quota = NO_QUOTA,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Create or replace a role. The change applies to its users immediately.

        Args:
            name: The name of the role.
            grants: Its permissions; see `Grant.on`.
            quota: Rate limits for each of its users, per node.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        for field, limit in quota.to_dict().items():
            checked_number(limit, field)
        change = RoleChange(checked_name(name, "name"), tuple(grants), quota=quota)
        return self._session.run(auth.set_role, self._transaction(metadata), change)

    def remove_role(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Remove a role that no user has.

        Args:
            name: The name of the role.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            NotFoundError: There is no such role, or it is built in.
            InvalidRequestError: A user still has the role.
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        change = RoleChange(checked_name(name, "name"), deleted=True)
        return self._session.run(auth.set_role, self._transaction(metadata), change)

    def set_user(self, name: str, roles: Iterable[str], **metadata: Unpack[MetadataFields]) -> int:
        """Create a user, or replace the roles of an existing one. Its tokens stay valid.

        Args:
            name: The name of the user.
            roles: The names of its roles.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        role_names = tuple(sorted(set(roles)))

        def change(user: User | None) -> UserChange:
            return UserChange(name, role_names, user.tokens if user else ())

        return self._change_user(name, change, metadata)

    def remove_user(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Remove a user and revoke all its tokens.

        Args:
            name: The name of the user.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            NotFoundError: There is no such user.
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """

        def change(user: User | None) -> UserChange:
            return UserChange(_require_user(user, name).name, deleted=True)

        return self._change_user(name, change, metadata)

    def create_token(
        self, user: str, expires_at: datetime | None = None, **metadata: Unpack[MetadataFields]
    ) -> str:
        """Create a bearer token for a user.

        Args:
            user: The name of the user.
            expires_at: A timezone-aware datetime. By default the token does not expire.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The token, in the form `sh_<token id>_<secret>`. It cannot be retrieved later: the
            cluster stores only its hash.

        Raises:
            NotFoundError: There is no such user.
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        token_id = secrets.token_hex(4)
        token = f"sh_{token_id}_{secrets.token_urlsafe(32)}"
        expires_at_us = 0 if expires_at is None else us_of_datetime(expires_at)
        record = AccessToken(token_id, sha256(token.encode()).hexdigest(), expires_at_us)

        def change(current: User | None) -> UserChange:
            current = _require_user(current, user)
            return UserChange(user, current.roles, (*current.tokens, record))

        self._change_user(user, change, metadata)
        return token

    def export_credentials(self, token: str, url: config.Url | None = None) -> str:
        """Build a credentials file for a token, from this client's addresses and CA.

        Args:
            token: A token from `create_token`.
            url: Other addresses to put in the file.

        Returns:
            The TOML text of the file. It contains the token, so store it with restricted
            permissions.

        Raises:
            InvalidRequestError: This client does not use TLS.
        """
        return config.credentials_file_for(self._config, token, url)

    def revoke_token(self, token_id: str, **metadata: Unpack[MetadataFields]) -> int:
        """Revoke a token immediately, including on open connections.

        Args:
            token_id: The id of the token: its part between the first two underscores.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            NotFoundError: There is no such token.
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        self._transaction(metadata)  # Reject the write before looking for the token.
        name = self._session.run(auth.owner_of, token_id)

        def change(user: User | None) -> UserChange:
            user = _require_user(user, name)
            remaining = tuple(token for token in user.tokens if token.token_id != token_id)
            return UserChange(name, user.roles, remaining)

        return self._change_user(name, change, metadata)

    def revoke_certificate(self, serial: str, **metadata: Unpack[MetadataFields]) -> int:
        """Revoke a certificate immediately, including on open connections.

        This applies to node certificates too, so take care to leave a quorum of nodes.

        Args:
            serial: The serial number in hexadecimal, with or without colons.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        return self._commit_revocation(RevocationChange(_normalize_serial(serial)), metadata)

    def unrevoke_certificate(self, serial: str, **metadata: Unpack[MetadataFields]) -> int:
        """Undo `revoke_certificate`.

        Args:
            serial: The serial number in hexadecimal, with or without colons.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        return self._commit_revocation(
            RevocationChange(_normalize_serial(serial), deleted=True), metadata
        )

    def revoke_certificates_before(
        self, owner: str, issued_before: datetime, **metadata: Unpack[MetadataFields]
    ) -> int:
        """Revoke all certificates of one owner whose validity starts before a given time.

        Args:
            owner: "user/NAME" or "node/NAME".
            issued_before: A timezone-aware datetime, rounded down to the second.
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        cutoff_s = us_of_datetime(issued_before) // 10**6
        change = RevocationChange("", False, checked_name(owner, "owner"), cutoff_s)
        return self._commit_revocation(change, metadata)

    def unrevoke_certificates_before(self, owner: str, **metadata: Unpack[MetadataFields]) -> int:
        """Undo `revoke_certificates_before`.

        Args:
            owner: "user/NAME" or "node/NAME".
            **metadata: Stored with the commit: `actor`, `reason` and so on; see
                `Statehouse.begin_transaction`.

        Returns:
            The commit_ts of the change.

        Raises:
            PermissionDeniedError: The caller is not an admin.
            OutcomeUnknownError: The change may or may not have been committed.
        """
        return self._commit_revocation(
            RevocationChange("", True, checked_name(owner, "owner")), metadata
        )

    def _commit_revocation(self, change: RevocationChange, metadata: Mapping[str, Any]) -> int:
        tx = self._transaction(metadata)
        tx._buffer_system_change("", change)
        subject = f"the revocation of {change.serial or change.owner}"
        return self._session.run(committed, tx, subject, "it is safe to retry")

    def _change_user(
        self, name: str, change: Callable[[User | None], UserChange], metadata: Mapping[str, Any]
    ) -> int:
        begin = partial(self._transaction, metadata)
        self._scope.write_claims()
        return self._session.run(auth.change_user, begin, checked_name(name, "name"), change)


def _normalize_serial(serial: str) -> str:
    return checked_name(serial, "serial").replace(":", "").lower().lstrip("0")


def _require_user(user: User | None, name: str) -> User:
    if user is None:
        raise NotFoundError(f"there is no user {name!r}; `statehousectl user list` shows all users")
    return user
