"""Token authentication, and protection against DNS rebinding and CSRF.

The token is first passed in the URL that the console prints, and then in a cookie. Checking `Host`
prevents DNS rebinding; checking `Origin` prevents cross-site form submissions.
"""

import secrets
from collections.abc import Callable
from typing import Final
from urllib.parse import parse_qsl, urlencode, urlsplit

from starlette.datastructures import Headers
from starlette.requests import cookie_parser
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

LOOPBACK: Final = ("127.0.0.1", "localhost", "::1")
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; "
    "base-uri 'none'",
    "X-Content-Type-Options": "nosniff",
    # Browsers would otherwise look up the hosts of the links in a message.
    "X-DNS-Prefetch-Control": "off",
    # With no-referrer, browsers send `Origin: null` and every form would be rejected.
    "Referrer-Policy": "same-origin",
}


class AuthMiddleware:
    """ASGI middleware that rejects unauthenticated and cross-site requests."""

    def __init__(
        self,
        app: ASGIApp,
        token: str,
        port: int,
        public_url: str,
        login_page: Callable[[list[tuple[str, str]]], Response],
    ) -> None:
        self._app, self._token = app, token
        self._public_url = urlsplit(public_url)
        # Cookies are shared by all ports of a host, so the name includes the port.
        self._cookie_name = f"statehouse-{port}"
        self._login_page = login_page

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond directly, or pass the request to the application."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        response = self._intercept(scope)
        await (self._app if response is None else response)(scope, receive, send)

    def _intercept(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        host = headers.get("host", "")
        if not serves_host(host, self._public_url.geturl()):
            return PlainTextResponse(
                f"This console does not serve the host {host!r}; start it with --public-url", 421
            )
        if scope["method"] not in ("GET", "HEAD") and not self._is_same_origin(
            headers.get("origin"), host
        ):
            return PlainTextResponse("This form came from another site", 403)
        if scope["path"].startswith("/static/"):
            return None
        query = parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True)
        other_params = [pair for pair in query if pair[0] != "token"]
        if any(name == "token" and self._is_valid(token) for name, token in query):
            return self._log_in(scope["path"], other_params)
        return (
            None if self._is_valid(self._cookie_token(headers)) else self._login_page(other_params)
        )

    def _is_same_origin(self, origin: str | None, host: str) -> bool:
        public = f"{self._public_url.scheme}://{self._public_url.netloc}"
        return origin is not None and origin in (f"http://{host}", public)

    def _cookie_token(self, headers: Headers) -> str:
        return str(cookie_parser(headers.get("cookie", "")).get(self._cookie_name, ""))

    def _is_valid(self, token: str) -> bool:
        return secrets.compare_digest(token.encode(), self._token.encode())

    def _log_in(self, path: str, query: list[tuple[str, str]]) -> Response:
        """Move the token from the URL into a cookie."""
        # A leading "//" would redirect to another host.
        address = "/" + path.lstrip("/") + (f"?{urlencode(query)}" if query else "")
        response = RedirectResponse(address, 303)
        # Lax instead of Strict, so that links from other sites work; GET has no side effects.
        secure = self._public_url.scheme == "https"
        response.set_cookie(
            self._cookie_name, self._token, httponly=True, samesite="lax", secure=secure
        )
        return response


def serves_host(host: str, public_url: str) -> bool:
    """Whether a `Host` header names this machine or the public URL."""
    return _hostname(host) in LOOPBACK or (bool(host) and host == urlsplit(public_url).netloc)


def _hostname(host: str) -> str:
    """Strip the port and brackets from a `Host` header."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
