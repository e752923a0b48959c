"""How the server connects to the database: as each caller, or as the user who started it."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from statehouse import AsyncStatehouse, InvalidRequestError, StatehouseError, config
from statehouse._client.transport import probes
from statehouse._client.transport.token_screen import TokenScreen
from statehouse._values.options import OMITTED
from statehouse.errors import HistoryReplacedError
from statehouse.gateway.callers import Callers, is_token

if TYPE_CHECKING:
    from statehouse.console.logins import LendClient

USER_SEARCH_CACHE_BYTES: Final = 64 * 1024 * 1024
"""The default for each token. A database without users has one client, with the SDK's default."""

_OWN_TOKEN_LENGTH_MIN: Final = 16
_CONSOLE_TIMEOUT_S_MAX: Final = 10.0
_PROBE_TIMEOUT_S: Final = 5.0
_ACCEPT_TOKENS: Final = (
    'Set client_auth = "both" on every node, and restart them one at a time; certificates keep'
    " working. Enable access control with `statehousectl user set admin --role admin`, give each"
    " client a role with `user set`, and each caller a token with `token create`"
)


class Database:
    """The connection settings of the command.

    Attributes:
        has_users: Whether connections use TLS, without which a node authenticates nobody.
        has_credentials: Whether the command was given a user's credentials.
        new_token: The token that was made for a database without users, if none was given.
    """

    def __init__(
        self,
        url: str | None,
        credentials: str | None,
        timeout_s: float,
        environment: Mapping[str, str],
        search_cache_bytes: int | None = None,
    ) -> None:
        self._search_cache_bytes = search_cache_bytes
        self._url, self._credentials, self._timeout_s = url, credentials, timeout_s
        settings = config.resolve(
            url, config.DEFAULT_NAMESPACE, timeout_s, environment, credentials
        )
        self.is_embedded = settings.directory is not None
        self.endpoints = () if self.is_embedded else settings.endpoints
        self.has_credentials = settings.credentials is not None
        has_ca = self.has_credentials or bool(environment.get("STATEHOUSE_CA"))
        self.has_users = has_ca and not self.is_embedded
        self._environment = environment
        self._health_client: AsyncStatehouse | None = None
        self._given_token = environment.get("STATEHOUSE_SERVE_TOKEN", "").strip()
        needs_token = not (self.has_users or self._given_token)
        self.new_token = secrets.token_urlsafe(24) if needs_token else ""

    def console_client(self, namespace: str, token: str | None = None) -> AsyncStatehouse:
        """Create a client with only this token, or else as the user who started the command."""
        timeout_s = min(self._timeout_s, _CONSOLE_TIMEOUT_S_MAX)
        return AsyncStatehouse(
            self._url,
            namespace,
            timeout_s,
            credentials=self._credentials,
            token=OMITTED if token is None else token,
            tracing=False,
            search_cache_bytes=self._cache_bytes(token),
        )

    def console_token(self) -> str:
        """Return the token of a console without logins."""
        is_given = self._given_token and not self.has_users
        return (self._own_token() if is_given else None) or secrets.token_urlsafe(24)

    @asynccontextmanager
    async def console_logins(
        self, namespace: str, warn: Callable[[str], None]
    ) -> AsyncIterator["LendClient"]:
        """Open the cache of the clients of the console's users."""
        screen = TokenScreen(self._cluster)
        callers = Callers(
            partial(self.console_client, namespace), None, screen=screen, by_status=True
        )
        try:
            await self._probe(warn)
            yield partial(_lend_client, callers, namespace)
        finally:
            await callers.close()

    @asynccontextmanager
    async def callers(self, warn: Callable[[str], None]) -> AsyncIterator[Callers]:
        """Open the cache of the callers' clients."""
        screen = TokenScreen(self._cluster) if self.has_users else None
        callers = Callers(self._connect, self._own_token(), screen=screen)
        try:
            if self.has_users:
                await self._probe(warn)
            yield callers
        finally:
            await callers.close()
            if self._health_client is not None:
                await self._health_client.close()

    async def is_ready(self) -> bool:
        """Return whether a node is serving, has a leader, and can be reached by the callers."""
        if self.has_users:
            return await self._any_node_passes(probes.is_ready)
        client = self._health_client = self._health_client or self._connect("")
        try:
            await client.health()
        except HistoryReplacedError:  # After a restore, the callers get new clients too.
            self._health_client = None
            await client.close()
            return False
        except StatehouseError:
            return False
        return True

    async def responds(self) -> bool:
        """Return whether people who log in reach a node. The console needs no leader."""
        return await self._any_node_passes(partial(probes.is_ready, needs_leader=False))

    async def _any_node_passes(
        self, probe: Callable[[str, str, float], Coroutine[Any, Any, bool]]
    ) -> bool:
        try:
            addresses, ca = await asyncio.to_thread(self._cluster)
        except InvalidRequestError:  # Without the CA's file, no new caller can connect.
            return False
        return await _any(probe(each, ca, _PROBE_TIMEOUT_S) for each in addresses)

    def _cluster(self) -> tuple[tuple[str, ...], str]:
        """Return the nodes and the CA as a new caller's client finds them. The CA can rotate."""
        settings = config.resolve(
            self._url,
            config.DEFAULT_NAMESPACE,
            self._timeout_s,
            self._environment,
            self._credentials,
            token="unused",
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
        user_token = token if self.has_users else None
        return AsyncStatehouse(
            self._url,
            config.DEFAULT_NAMESPACE,
            self._timeout_s,
            credentials=self._credentials,
            token=user_token,
            tracing="links",
            search_cache_bytes=self._cache_bytes(user_token),
        )

    def _cache_bytes(self, token: str | None) -> int:
        if self._search_cache_bytes is not None:
            return self._search_cache_bytes
        return config.DEFAULT_SEARCH_CACHE_BYTES if token is None else USER_SEARCH_CACHE_BYTES

    async def _probe(self, warn: Callable[[str], None]) -> None:
        """Refuse a cluster that takes no tokens. One that is down may only be starting."""
        addresses, ca = await asyncio.to_thread(self._cluster)
        probe = partial(probes.requires_certificate, ca=ca, timeout_s=_PROBE_TIMEOUT_S)
        answers = await asyncio.gather(*(asyncio.to_thread(probe, each) for each in addresses))
        if False in answers:
            return
        if True in answers:
            raise InvalidRequestError(
                f"{addresses[answers.index(True)]} accepts only client certificates, but each"
                f" request to this server acts with its user's token. {_ACCEPT_TOKENS}"
            )
        warn(
            f"No node at {', '.join(addresses)} responds with a certificate from this CA."
            " Requests get 503 until one does, and accepts tokens."
        )


async def reaches_a_node(client: AsyncStatehouse) -> bool:
    """Return whether any node responds to the client, with or without a leader."""
    try:
        await client.cluster.status()
    except StatehouseError:
        return False
    return True


async def _any(checks: Iterable[Coroutine[Any, Any, bool]]) -> bool:
    """Return at the first success: waiting for a silent node would time out a balancer's probe."""
    tasks = [asyncio.create_task(check) for check in checks]
    try:
        for finished in asyncio.as_completed(tasks):
            if await finished:
                return True
        return False
    finally:
        for task in tasks:
            task.cancel()


def _new_cache(_: AsyncStatehouse) -> dict[Any, Any]:
    return {}


@asynccontextmanager
async def _lend_client(
    callers: Callers, namespace: str, token: str
) -> AsyncIterator[tuple[AsyncStatehouse, dict[Any, Any]]]:
    login, failure = await callers.acquire(f"Bearer {token}"), None
    try:
        yield login.client, login.caller(namespace).cached(_new_cache)
    except StatehouseError as error:
        failure = error
        raise
    finally:
        callers.release(login, failure)
