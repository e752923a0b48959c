# Generated from _async/access.py by scripts/generate_sync.py; do not edit.
"""Says who may do what."""

from __future__ import annotations

import secrets
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Unpack

from statehouse_proto.v2 import access_pb2

from statehouse import config
from statehouse._calls import marks, reads
from statehouse._sync.time_travel import TimeTravel
from statehouse._wire.requests import checked_name, checked_number
from statehouse.errors import NotFoundError
from statehouse.models.cluster import NO_QUOTA, AccessCheck, AccessToken, User
from statehouse.models.events import BanMark, RoleMark, UserMark
from statehouse.models.state import us_of_datetime

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from statehouse.models.cluster import Access, Grant, Quota
    from statehouse.models.events import MetadataFields, ReplayEvent


class AccessControl(TimeTravel):
    """The methods of `Statehouse` for users, roles and tokens.

    They need the role admin, but for `check_access` about oneself. Built in are the roles admin,
    operator, reader and writer. As long as there are no users, nobody is asked.
    """

    def access(self) -> Access:
        """All users and roles."""
        return self._session.run(marks.access)

    def check_access(
        self, verb: str, agent_id: str = "", *, user: str = "", namespace: str | None = None
    ) -> AccessCheck:
        """Whether a user (default: this client) may do this with an agent, or all of a namespace.

        verb: read, write, erase, operate or admin.
        """
        fields = {"agent_id": agent_id} if agent_id else {}
        request = self._request(access_pb2.CheckAccessRequest, namespace, **fields)
        request.user, request.verb = user, verb
        return self._session.run(reads.model, request, AccessCheck)

    def access_log(self) -> list[ReplayEvent]:
        """Every change of users and roles, with who made it."""
        return self._session.run(reads.items, access_pb2.ReplayAccessRequest(), "events")

    def set_role(
        self,
        name: str,
        grants: Iterable[Grant] = (),
        quota: Quota = NO_QUOTA,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """Makes or changes a role; returns the commit_ts. It counts for all its users at once."""
        for what, number in quota.to_dict().items():
            checked_number(number, what)
        mark = RoleMark(checked_name(name, "name"), tuple(grants), quota=quota)
        return self._session.run(marks.set_role, self._transaction(None, metadata), mark)

    def remove_role(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Removes a role that no user has; returns the commit_ts. Raises NotFoundError."""
        mark = RoleMark(checked_name(name, "name"), deleted=True)
        return self._session.run(marks.set_role, self._transaction(None, metadata), mark)

    def set_user(self, name: str, roles: Iterable[str], **metadata: Unpack[MetadataFields]) -> int:
        """Makes a user, or gives it other roles; returns the commit_ts. Its tokens stay."""
        chosen = tuple(sorted(set(roles)))

        def change(user: User | None) -> UserMark:
            return UserMark(name, chosen, user.tokens if user else ())

        return self._change_user(name, change, metadata)

    def remove_user(self, name: str, **metadata: Unpack[MetadataFields]) -> int:
        """Removes a user with all tokens; returns the commit_ts. Raises NotFoundError."""

        def change(user: User | None) -> UserMark:
            return UserMark(_there(user, name).name, deleted=True)

        return self._change_user(name, change, metadata)

    def new_token(
        self, user: str, ends_at: datetime | None = None, **metadata: Unpack[MetadataFields]
    ) -> str:
        """Makes a token for a user. Only here is it ever shown: the cluster keeps a digest.

        Raises NotFoundError if there is no such user.
        """
        token_id = secrets.token_hex(4)
        token = f"sh_{token_id}_{secrets.token_urlsafe(32)}"
        ends_at_us = 0 if ends_at is None else us_of_datetime(ends_at)
        made = AccessToken(token_id, sha256(token.encode()).hexdigest(), ends_at_us)

        def change(known: User | None) -> UserMark:
            known = _there(known, user)
            return UserMark(user, known.roles, (*known.tokens, made))

        self._change_user(user, change, metadata)
        return token

    def credentials_with(self, token: str) -> str:
        """The text of a file of credentials with this token: all that its user's client needs."""
        return config.credentials_with(self._config, token)

    def revoke_token(self, token_id: str, **metadata: Unpack[MetadataFields]) -> int:
        """Ends a token at once, on open connections too; returns the commit_ts.

        Raises NotFoundError.
        """
        name = self._session.run(marks.owner_of, token_id)

        def change(user: User | None) -> UserMark:
            user = _there(user, name)
            left = tuple(token for token in user.tokens if token.token_id != token_id)
            return UserMark(name, user.roles, left)

        return self._change_user(name, change, metadata)

    def ban(self, serial: str, *, lift: bool = False, **metadata: Unpack[MetadataFields]) -> int:
        """Revokes a certificate at once, on open connections too; returns the commit_ts.

        serial: its number in hexadecimal digits. lift: takes the ban back. Nodes can be banned like
        users: leave a majority of them.
        """
        mark = BanMark(checked_name(serial, "serial").replace(":", "").lower().lstrip("0"), lift)
        return self._ban(mark, metadata)

    def ban_earlier(
        self,
        owner: str,
        began_before: datetime,
        *,
        lift: bool = False,
        **metadata: Unpack[MetadataFields],
    ) -> int:
        """As `ban`, for all certificates of one owner that became valid before a moment.

        owner: "user/NAME" or "node/NAME".
        """
        began_s = 0 if lift else us_of_datetime(began_before) // 10**6
        mark = BanMark("", lift, checked_name(owner, "owner"), began_s)
        return self._ban(mark, metadata)

    def _ban(self, mark: BanMark, metadata: Mapping[str, Any]) -> int:
        tx = self._transaction(None, metadata)
        tx._mark("", mark)
        what = f"the ban of {mark.serial or mark.owner}"
        return self._session.run(marks.committed, tx, what, "set it again: no harm is done")

    def _change_user(self, name: str, change: Any, metadata: Mapping[str, Any]) -> int:
        def begin() -> Any:
            return self._transaction(None, metadata)

        return self._session.run(marks.change_user, begin, checked_name(name, "name"), change)


def _there(user: User | None, name: str) -> User:
    if user is None:
        raise NotFoundError(f"there is no user {name!r}; `statehousectl access show` lists them")
    return user
