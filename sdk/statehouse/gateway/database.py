"""How the server connects to the database: as each caller, or for the console as its starter."""

import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Final

from statehouse import (
    AsyncStatehouse,
    InvalidRequestError,
    NotAuthenticatedError,
    StatehouseError,
    config,
)
from statehouse.gateway.callers import Callers, is_token

USER_SEARCH_CACHE_BYTES: Final = 64 * 1024 * 1024
"""For each token. A database without users has only one client, with the SDK's default."""

_OWN_TOKEN_LENGTH_MIN: Final = 16
_CONSOLE_TIMEOUT_S_MAX: Final = 10.0
_PROBE_TIMEOUT_S: Final = 2.0


class Database:
    """The connection settings of the command.

    Attributes:
        has_users: Whether connections use TLS, without which a node authenticates nobody.
        new_token: The token that was made for a database without users, if none was given.
    """

    def __init__(
        self,
        url: str | None,
        credentials: str | None,
        timeout_s: float,
        environment: Mapping[str, str],
    ) -> None:
        self._url, self._credentials, self._timeout_s = url, credentials, timeout_s
        settings = config.resolve(url, None, timeout_s, environment, credentials)
        self.is_embedded = settings.directory is not None
        has_ca = settings.credentials is not None or bool(environment.get("STATEHOUSE_CA"))
        self.has_users = has_ca and not self.is_embedded
        self._given_token = environment.get("STATEHOUSE_SERVE_TOKEN", "")
        needs_token = not (self.has_users or self._given_token)
        self.new_token = secrets.token_urlsafe(24) if needs_token else ""

    def own_client(self, namespace: str) -> AsyncStatehouse:
        """Create a client with the credentials of the user who started the command."""
        timeout_s = min(self._timeout_s, _CONSOLE_TIMEOUT_S_MAX)
        return AsyncStatehouse(
            self._url, namespace, timeout_s, credentials=self._credentials, tracing=False
        )

    @asynccontextmanager
    async def callers(self, warn: Callable[[str], None]) -> AsyncIterator[Callers]:
        """Open the cache of the callers' clients."""
        callers = Callers(self._connect, self._own_token())
        try:
            if self.has_users:
                await self._probe(warn)
            yield callers
        finally:
            await callers.close()

    def _own_token(self) -> str | None:
        token = self._given_token
        if token and self.has_users:
            raise InvalidRequestError(
                "STATEHOUSE_SERVE_TOKEN is only for a database without users; unset it, and give"
                " each caller a token from `statehousectl token create`"
            )
        if token and not (is_token(token) and len(token) >= _OWN_TOKEN_LENGTH_MIN):
            raise InvalidRequestError(
                f"STATEHOUSE_SERVE_TOKEN needs at least {_OWN_TOKEN_LENGTH_MIN} random ASCII"
                " characters, without spaces"
            )
        return token or self.new_token or None

    def _connect(self, token: str, timeout_s: float | None = None) -> AsyncStatehouse:
        has_users = self.has_users
        cache_bytes = USER_SEARCH_CACHE_BYTES if has_users else config.DEFAULT_SEARCH_CACHE_BYTES
        return AsyncStatehouse(
            self._url,
            config.DEFAULT_NAMESPACE,
            timeout_s or self._timeout_s,
            credentials=self._credentials,
            token=token if has_users else None,
            tracing="links",
            search_cache_bytes=cache_bytes,
        )

    async def _probe(self, warn: Callable[[str], None]) -> None:
        """Check that the cluster rejects an unknown token, as it does if it uses tokens."""
        async with self._connect(secrets.token_urlsafe(24), _PROBE_TIMEOUT_S) as client:
            try:
                await client.auth.check_access("read")
            except NotAuthenticatedError:
                return
            except StatehouseError as error:
                warn(
                    f"The cluster did not check a token: {error}. The gateway keeps running, but"
                    " cannot serve a cluster whose nodes require client certificates."
                )
                return
        raise InvalidRequestError("the cluster accepts any token, so the gateway cannot serve it")
