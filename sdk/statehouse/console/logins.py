"""Personal logins: each request acts with the token in its cookie, which a node checks.

The cookie holds the token itself. The console thus has no sessions and no secret, and any replica
can serve any request. Each token has its own client, node statuses and change feeds.
"""

import asyncio
import contextlib
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Any, Final
from urllib.parse import parse_qsl

from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from statehouse import AsyncStatehouse, StatehouseError, UnavailableError
from statehouse.console import nodes
from statehouse.console.auth import is_static, local_url
from statehouse.console.namespaces import Namespaces
from statehouse.console.permissions import read_access
from statehouse.console.request_context import TEMPLATES, Console
from statehouse.errors import NotAuthenticatedError

LendClient = Callable[[str], AbstractAsyncContextManager[tuple[AsyncStatehouse, dict[Any, Any]]]]
"""Lends the client of a token, and a cache that lives as long as it. Raises StatehouseError."""

_FORM_BYTES_MAX: Final = 64 * 1024
_FORM_TIMEOUT_S: Final = 10.0
_UNCHECKED_EVENT: Final = "retry: 2000\nevent: unchecked\ndata: {}\n\n"
_CHECK_TIMEOUT_S: Final = 1.0
"""How long the Cluster page waits for a check that a node without a leader may keep refusing."""
_STATUS_AGE_MAX_S: Final = 5.0
"""Longer than an open page's polls take, so that its requests do not wait for one."""


class _Login:
    """What the console keeps for one token."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self._poll_lock = asyncio.Lock()
        self._polled_s = -math.inf

    async def check(self, status_age_max_s: float) -> None:
        """Have a node check the token. Raises NotAuthenticatedError if it is not valid."""
        await self._poll(status_age_max_s)
        has_leader = bool(self.console.nodes.leader)
        user = (await read_access(self.console.client, has_leader=has_leader)).user
        if user != self.console.user:
            self.console = replace(self.console, user=user, actor=user)

    async def check_for_cluster_page(self) -> Console:
        """Like `check`, but it is enough that a node tells the token its status.

        After a long time without a leader, nodes answer nothing else. The console that is returned
        then has nothing that was read earlier.
        """
        await self._poll(_STATUS_AGE_MAX_S)
        with contextlib.suppress(UnavailableError, TimeoutError):
            async with asyncio.timeout(None if self.console.nodes.leader else _CHECK_TIMEOUT_S):
                await self.check(_STATUS_AGE_MAX_S)
            return self.console
        responding = (node.address for node in self.console.nodes.members if node.status)
        await self.console.client.cluster.status(next(responding, None) or None)
        return replace(self.console, namespaces=Namespaces())

    async def watch(self) -> None:
        """Keep checking the token during a long request, and end its streams once it is invalid."""
        await asyncio.sleep(nodes.POLL_INTERVAL_S)
        while True:
            try:
                await self.check(nodes.POLL_INTERVAL_S / 2)
            except NotAuthenticatedError:
                self.console.end_streams()
            except StatehouseError:
                pass  # No node responds, so none sends data either.
            pause = asyncio.sleep(nodes.POLL_INTERVAL_S)
            await asyncio.gather(pause, self.console.nodes.poll_others())

    async def _poll(self, age_max_s: float) -> None:
        if time.monotonic() < self._polled_s + age_max_s:
            return
        async with self._poll_lock:
            if time.monotonic() >= self._polled_s + age_max_s:
                if self._polled_s == -math.inf:
                    await self.console.nodes.poll()  # This one only discovers the members.
                await self.console.nodes.poll()
                self._polled_s = time.monotonic()


class LoginMiddleware:
    """ASGI middleware that serves /login and /logout, and gives each request its user's console."""

    def __init__(
        self,
        app: ASGIApp,
        lend_client: LendClient,
        new_console: Callable[[AsyncStatehouse], Console],
        *,
        is_https: bool,
    ) -> None:
        self._app, self._lend_client, self._new_console = app, lend_client, new_console
        self._is_https = is_https
        # With this prefix, browsers let no other host of the domain set the cookie.
        self._cookie_name = "__Host-statehouse" if is_https else "statehouse"
        self._requests: Counter[tuple[str, _Login]] = Counter()
        """The number of requests in progress, by token and login."""

    def end_streams(self, token: str | None = None) -> None:
        """End the event streams of one token, or of all."""
        for its_token, login in self._requests:
            if token in (None, its_token):
                login.console.end_streams()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond directly, or pass the request to the application."""
        if scope["type"] != "http" or is_static(scope):
            await self._app(scope, receive, send)
            return
        request = Request(scope, receive)
        token = request.cookies.get(self._cookie_name, "")
        async with contextlib.AsyncExitStack() as stack:
            app: ASGIApp
            match request.method, scope["path"]:
                case "POST", "/login":
                    app = await self._log_in(request)
                case "POST", "/logout":
                    app = self._log_out(token)
                case _, "/login" | "/logout":
                    app = _login_page("/")
                case _:
                    app = await self._admit(request, token, stack)
            await app(scope, receive, send)

    async def _admit(
        self, request: Request, token: str, stack: contextlib.AsyncExitStack
    ) -> ASGIApp:
        """Return the application if the token is valid, and otherwise the refusal."""
        query = request.scope["query_string"].decode("latin-1")
        next_url = request.scope["path"] + (f"?{query}" if query else "")
        if not token:
            return _login_page(next_url)
        try:
            checked = self._login(token, is_for_cluster_page=request.scope["path"] == "/cluster")
            login, console = await stack.enter_async_context(checked)
        except StatehouseError as error:
            if request.scope["path"] == "/events" and not isinstance(error, NotAuthenticatedError):
                # After an error status, a browser would never reconnect.
                return Response(_UNCHECKED_EVENT, media_type="text/event-stream")
            return _login_page(next_url, error)
        request.state.console, request.state.user = console, console.user
        stack.callback(asyncio.create_task(login.watch()).cancel)
        return self._app

    @contextlib.asynccontextmanager
    async def _login(
        self, token: str, *, is_for_cluster_page: bool = False
    ) -> AsyncIterator[tuple[_Login, Console]]:
        async with self._lend_client(token) as (client, cache):
            if _Login not in cache:
                cache[_Login] = _Login(self._new_console(client))
            login: _Login = cache[_Login]
            if is_for_cluster_page:
                console = await login.check_for_cluster_page()
            else:
                await login.check(_STATUS_AGE_MAX_S)
                console = login.console
            self._requests[token, login] += 1
            try:
                yield login, console
            finally:
                self._requests -= Counter([(token, login)])

    async def _log_in(self, request: Request) -> Response:
        request.state.route = "/login"
        form = await _read_form(request)
        token, next_url = _pasted_token(form.get("token", "")), form.get("next", "/")
        try:
            async with self._login(token) as (_, console):
                request.state.user = console.user
        except StatehouseError as error:
            return _login_page(next_url, error)
        response = RedirectResponse(local_url(next_url), 303)
        # Lax instead of Strict, so that links from other sites work; GET has no side effects.
        response.set_cookie(
            self._cookie_name, token, httponly=True, samesite="lax", secure=self._is_https
        )
        return response

    def _log_out(self, token: str) -> Response:
        # Those of the browser's other tabs. Another browser with this token reconnects.
        self.end_streams(token)
        response = RedirectResponse("/", 303)
        response.delete_cookie(self._cookie_name, httponly=True, secure=self._is_https)
        return response


def _pasted_token(text: str) -> str:
    """Return a token that was pasted alone, or as its line of a credentials file: `token = "…"`."""
    name, has_name, value = text.partition("=")
    token = value if has_name and name.strip() == "token" else text
    return token.strip().strip('"')


async def _read_form(request: Request) -> dict[str, str]:
    """Return the login form's fields, or none if it is too large, too slow or invalid."""
    body = b""
    with contextlib.suppress(ClientDisconnect, TimeoutError, ValueError):
        async with asyncio.timeout(_FORM_TIMEOUT_S):
            async for chunk in request.stream():
                body += chunk
                if len(body) > _FORM_BYTES_MAX:
                    return {}
        return dict(parse_qsl(body.decode(), max_num_fields=8))
    return {}


def _login_page(next_url: str, error: StatehouseError | None = None) -> Response:
    is_unavailable = error is not None and not isinstance(error, NotAuthenticatedError)
    html = TEMPLATES.get_template("login.html").render(
        next_url=local_url(next_url), error=error, is_unavailable=is_unavailable
    )
    return HTMLResponse(html, 503 if is_unavailable else 401, {"Cache-Control": "no-store"})
