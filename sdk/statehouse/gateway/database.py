"""How the server connects to the database: as each caller, or for the console as its starter."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from statehouse import AsyncStatehouse, InvalidRequestError, StatehouseError, config
from statehouse._transport import probes
from statehouse.gateway.callers import Callers, is_token

USER_SEARCH_CACHE_BYTES: Final = 64 * 1024 * 1024
"""For each token. A database without users has only one client, with the SDK's default."""

_OWN_TOKEN_LENGTH_MIN: Final = 16
_CONSOLE_TIMEOUT_S_MAX: Final = 10.0
_PROBE_TIMEOUT_S: Final = 5.0
_SWITCH_TO_TOKENS: Final = (
    "To switch the cluster to tokens: (1) run `statehousectl user set admin --role admin`; (2) for"
    " each other client and each caller, run `statehousectl user set USER --role ROLE` and"
    ' `statehousectl token create USER`; (3) set client_auth = "tokens" on every node, and restart'
    " them one at a time. Certificates then stop working, but admin.toml also has a token"
)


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
        self._environment = environment
        self._health_client: AsyncStatehouse | None = None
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
            if self._health_client is not None:
                await self._health_client.close()

    async def is_ready(self) -> bool:
        """Return whether a node is serving and has a leader."""
        if self.has_users:
            addresses, ca = await asyncio.to_thread(self._cluster)
            checks = (probes.is_ready(address, ca, _PROBE_TIMEOUT_S) for address in addresses)
            return any(await asyncio.gather(*checks))
        self._health_client = self._health_client or self._connect("")
        try:
            await self._health_client.health()
        except StatehouseError:
            return False
        return True

    def _cluster(self) -> tuple[tuple[str, ...], str]:
        """Return the nodes and the CA as a new caller's client finds them. The CA can rotate."""
        settings = config.resolve(
            self._url, None, self._timeout_s, self._environment, self._credentials, token="unused"
        )
        return settings.endpoints, settings.credentials.ca if settings.credentials else ""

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

    def _connect(self, token: str) -> AsyncStatehouse:
        has_users = self.has_users
        cache_bytes = USER_SEARCH_CACHE_BYTES if has_users else config.DEFAULT_SEARCH_CACHE_BYTES
        return AsyncStatehouse(
            self._url,
            config.DEFAULT_NAMESPACE,
            self._timeout_s,
            credentials=self._credentials,
            token=token if has_users else None,
            tracing="links",
            search_cache_bytes=cache_bytes,
        )

    async def _probe(self, warn: Callable[[str], None]) -> None:
        """Refuse a cluster that takes no tokens. One that is down may only be starting."""
        addresses, ca = await asyncio.to_thread(self._cluster)
        probe = partial(probes.requires_certificate, ca=ca, timeout_s=_PROBE_TIMEOUT_S)
        answers = await asyncio.gather(*(asyncio.to_thread(probe, each) for each in addresses))
        if False in answers:
            return
        if True in answers:
            raise InvalidRequestError(
                f"{addresses[answers.index(True)]} accepts only client certificates, but the"
                f" gateway acts with each caller's token. {_SWITCH_TO_TOKENS}"
            )
        warn(
            f"No node at {', '.join(addresses)} responds with a certificate from this CA. The"
            ' gateway answers 503 until one does, and has client_auth = "tokens".'
        )
