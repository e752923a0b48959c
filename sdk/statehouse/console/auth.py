"""Protection against DNS rebinding and CSRF, and the token of a console without logins.

Checking `Host` prevents DNS rebinding; checking `Origin` prevents cross-site form submissions. The
token is first passed in the URL that the console prints, and then in a cookie.
"""

import secrets
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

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


class Address(NamedTuple):
    """Where browsers reach the console."""

    port: int
    public_url: str = ""
    has_tls: bool = False
    """Whether this process itself serves HTTPS."""

    @property
    def is_https(self) -> bool:
        return self.has_tls or urlsplit(self.public_url).scheme == "https"

    def serves(self, host: str) -> bool:
        """Whether to answer a request with this `Host` header."""
        # Under TLS, a browser that was led here by another name rejects the certificate.
        return self.has_tls or serves_host(host, self.public_url)

    def origins(self, host: str) -> tuple[str, ...]:
        """The values of `Origin` that the console's own pages send to this host."""
        public = urlsplit(self.public_url)
        origins = (f"{public.scheme}://{public.netloc}",) if self.public_url else ()
        if self.has_tls:
            return *origins, f"https://{host}"
        return (*origins, f"http://{host}") if _hostname(host) in LOOPBACK else origins


class SameOriginMiddleware:
    """ASGI middleware that rejects requests for other hosts, and forms from other sites."""

    def __init__(self, app: ASGIApp, address: Address) -> None:
        self._app, self._address = app, address

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond directly, or pass the request to the application."""
        refusal = self._refusal(scope) if scope["type"] == "http" else None
        await (self._app if refusal is None else refusal)(scope, receive, send)

    def _refusal(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        host = headers.get("host", "")
        if not self._address.serves(host):
            return PlainTextResponse(
                f"This console does not serve the host {host!r}; start it with --public-url", 421
            )
        is_safe = scope["method"] in ("GET", "HEAD")
        if not is_safe and headers.get("origin") not in self._address.origins(host):
            return PlainTextResponse("This form came from another site", 403)
        return None


class TokenMiddleware:
    """ASGI middleware that admits everyone who has the console's one token."""

    def __init__(
        self,
        app: ASGIApp,
        token: str,
        address: Address,
        login_page: Callable[[list[tuple[str, str]]], Response],
    ) -> None:
        self._app, self._token = app, token
        self._is_https = address.is_https
        # Cookies are shared by all ports of a host, so the name includes the port.
        self._cookie_name = f"statehouse-{address.port}"
        self._login_page = login_page

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Respond directly, or pass the request to the application."""
        is_open = scope["type"] != "http" or is_static(scope)
        response = None if is_open else self._intercept(scope)
        await (self._app if response is None else response)(scope, receive, send)

    def _intercept(self, scope: Scope) -> Response | None:
        query = parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True)
        other_params = [pair for pair in query if pair[0] != "token"]
        if any(name == "token" and self._is_valid(token) for name, token in query):
            return self._log_in(scope["path"], other_params)
        cookies = cookie_parser(Headers(scope=scope).get("cookie", ""))
        is_valid = self._is_valid(cookies.get(self._cookie_name, ""))
        return None if is_valid else self._login_page(other_params)

    def _is_valid(self, token: str) -> bool:
        return secrets.compare_digest(token.encode(), self._token.encode())

    def _log_in(self, path: str, query: list[tuple[str, str]]) -> Response:
        """Move the token from the URL into a cookie."""
        response = RedirectResponse(
            local_url(path) + (f"?{urlencode(query)}" if query else ""), 303
        )
        # Lax instead of Strict, so that links from other sites work; GET has no side effects.
        response.set_cookie(
            self._cookie_name, self._token, httponly=True, samesite="lax", secure=self._is_https
        )
        return response


def is_static(scope: Scope) -> bool:
    """Whether a request is for a static file, which needs no token."""
    return bool(scope["path"].startswith("/static/"))


def local_url(url: str) -> str:
    """Make a path and query safe to redirect to. A leading "//" would name another host."""
    return "/" + quote(url.lstrip("/"), safe="/?&=%+")


def serves_host(host: str, public_url: str) -> bool:
    """Whether a `Host` header names this machine or the public URL."""
    return _hostname(host) in LOOPBACK or (bool(host) and host == urlsplit(public_url).netloc)


def _hostname(host: str) -> str:
    """Strip the port and brackets from a `Host` header."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
