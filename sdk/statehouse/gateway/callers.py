"""Authenticates requests, and keeps one client for each token.

The node authorizes every call, so the check here grants nothing. It keeps tokens that the node has
not accepted out of the cache, and their request bodies out of memory.
"""

import asyncio
import secrets
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

from statehouse import AsyncStatehouse, PermissionDeniedError
from statehouse._client.transport.token_screen import TokenScreen
from statehouse.errors import HistoryReplacedError, NotAuthenticatedError, OverloadedError
from statehouse.gateway.call import Caller
from statehouse.gateway.errors import cause_of

TOKENS_MAX: Final = 128
NAMESPACES_MAX: Final = 64
"""For each token."""
LOGINS_MAX: Final = 16
"""New tokens, past the screen, that are checked at once. Each check opens a connection."""
LOGINS_WAITING_MAX: Final = 1024
RECHECK_S: Final = 10.0


class Login:
    """A token's client, and the objects cached for it. It is closed after its last request."""

    def __init__(self, client: AsyncStatehouse, user: str = "") -> None:
        self.client, self.user = client, user
        self.checked_s = time.monotonic()
        self.references = 1
        """One for the cache, and one for each request."""
        self._namespaces: OrderedDict[str, tuple[AsyncStatehouse, dict[Any, Any]]] = OrderedDict()

    def caller(self, namespace: str, idempotency_key: str | None = None) -> Caller:
        if namespace in self._namespaces:
            self._namespaces.move_to_end(namespace)
        else:
            self._namespaces[namespace] = self.client.with_options(namespace=namespace), {}
            if len(self._namespaces) > NAMESPACES_MAX:
                self._namespaces.popitem(last=False)
        return Caller(*self._namespaces[namespace], idempotency_key)

    def drop_objects(self) -> None:
        self._namespaces.clear()


class Callers:
    """The logins of the most recently used tokens."""

    def __init__(
        self,
        connect: Callable[[str], AsyncStatehouse],
        own_token: str | None,
        *,
        screen: TokenScreen | None = None,
        by_status: bool = False,
    ) -> None:
        """`connect` creates a token's client. `own_token` is set if the database has no users.

        `screen` sees each new token first, and is closed with this object.
        With `by_status`, a token is checked by a status request, which a node answers even after a
        long time without a leader. The logins then do not know their users.
        """
        self._screen = screen
        self._by_status = by_status
        self._connect = connect
        self._own_token = own_token
        self._logins: OrderedDict[str, Login] = OrderedDict()
        self._pending: dict[str, asyncio.Task[None]] = {}
        self._login_slots = asyncio.Semaphore(LOGINS_MAX)
        self._closing: set[asyncio.Task[None]] = set()

    async def acquire(self, authorization: str) -> Login:
        """Return the login for an `Authorization` header. Pass it to `release` afterwards."""
        token = self._token_in(authorization)
        if self._screen is not None and token not in self._logins:
            await self._screen.check(token)
        while (login := self._logins.get(token)) is None:
            await asyncio.shield(self._pending.get(token) or self._start_login(token))
        self._logins.move_to_end(token)
        login.references += 1
        if self._own_token is None and time.monotonic() > login.checked_s + RECHECK_S:
            try:
                await self._user_of(login.client)
            except BaseException as error:
                self.release(login, error)
                raise
            login.checked_s = time.monotonic()
        return login

    def release(self, login: Login, error: BaseException | None = None) -> None:
        """End a request. If it failed, drop what the error shows to be out of date."""
        cause = error and cause_of(error)
        if isinstance(cause, NotAuthenticatedError | HistoryReplacedError):
            for token in [token for token, other in self._logins.items() if other is login]:
                self._dereference(self._logins.pop(token))
        elif isinstance(cause, PermissionDeniedError):
            login.drop_objects()
        self._dereference(login)

    async def close(self) -> None:
        for task in self._pending.values():
            task.cancel()
        while self._logins:
            self._dereference(self._logins.popitem()[1])
        await asyncio.gather(*self._pending.values(), *self._closing, return_exceptions=True)
        if self._screen is not None:
            await self._screen.close()

    def _token_in(self, authorization: str) -> str:
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer" or not is_token(token):
            raise NotAuthenticatedError("send the header `Authorization: Bearer TOKEN`")
        if self._own_token is not None and not secrets.compare_digest(token, self._own_token):
            raise NotAuthenticatedError(
                "wrong token; use the one that `statehousectl serve` printed, or that it was given"
                " in STATEHOUSE_SERVE_TOKEN"
            )
        return token

    def _start_login(self, token: str) -> asyncio.Task[None]:
        if len(self._pending) >= LOGINS_WAITING_MAX:
            raise OverloadedError("the gateway is checking too many new tokens; retry later")
        task = self._pending[token] = asyncio.create_task(self._log_in(token))
        task.add_done_callback(lambda _: self._pending.pop(token))
        return task

    async def _log_in(self, token: str) -> None:
        async with self._login_slots:
            client, user = self._connect(token), ""
            try:
                if self._own_token is None:
                    user = await self._user_of(client)
            except BaseException:
                await client.close()
                raise
        self._logins[token] = Login(client, user)
        if len(self._logins) > TOKENS_MAX:
            self._dereference(self._logins.popitem(last=False)[1])

    async def _user_of(self, client: AsyncStatehouse) -> str:
        # Any user may ask either.
        if self._by_status:
            await client.cluster.status()
            return ""
        return (await client.auth.check_access("read")).user

    def _dereference(self, login: Login) -> None:
        login.references -= 1
        if not login.references:
            task = asyncio.create_task(login.client.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


def is_token(text: str) -> bool:
    """Whether the text can be a bearer token."""
    return 0 < len(text) <= 512 and text.isascii() and text.isprintable() and " " not in text
