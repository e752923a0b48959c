"""Lets in only who was given the token, and only from the console's own pages.

The token stands in the address that the console prints, and then in a cookie. A foreign `Host`
would be a name that was bound to this address to get around the browser's rules; a foreign
`Origin`, another site that sends a form.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Final
from urllib.parse import parse_qsl, urlencode, urlsplit

from starlette.datastructures import Headers
from starlette.requests import cookie_parser
from starlette.responses import PlainTextResponse, RedirectResponse, Response

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.types import ASGIApp, Receive, Scope, Send

LOOPBACK: Final = ("127.0.0.1", "localhost", "::1")
HEADERS: Final = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self' data:; connect-src 'self'; form-action 'self'; frame-ancestors 'none'; "
    "base-uri 'none'",
    "X-Content-Type-Options": "nosniff",
    # With no-referrer, browsers send `Origin: null`, and no form would be taken.
    "Referrer-Policy": "same-origin",
}


class Guard:
    """Stands before all pages."""

    def __init__(
        self,
        app: ASGIApp,
        token: str,
        port: int,
        public_url: str,
        locked: Callable[[list[tuple[str, str]]], Response],
    ) -> None:
        self._app, self._token = app, token
        self._public = urlsplit(public_url)
        # Browsers share the cookies of all ports of a host.
        self._cookie = f"statehouse-{port}"
        self._locked = locked

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answers itself, or passes the request on."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        refusal = self._refusal(scope)
        await (self._app if refusal is None else refusal)(scope, receive, send)

    def _refusal(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        host = headers.get("host", "")
        if host != self._public.netloc and _name(host) not in LOOPBACK:
            return PlainTextResponse(
                f"This console does not answer to {host!r}; start it with --public-url", 421
            )
        if scope["method"] not in ("GET", "HEAD") and not self._is_own(headers.get("origin"), host):
            return PlainTextResponse("This form came from another site", 403)
        if scope["path"].startswith("/static/"):
            return None
        query = parse_qsl(scope["query_string"].decode("latin-1"), keep_blank_values=True)
        rest = [one for one in query if one[0] != "token"]
        if any(name == "token" and self._fits(given) for name, given in query):
            return self._enter(scope["path"], rest)
        return None if self._fits(self._given(headers)) else self._locked(rest)

    def _is_own(self, origin: str | None, host: str) -> bool:
        public = f"{self._public.scheme}://{self._public.netloc}"
        return origin is not None and origin in (f"http://{host}", public)

    def _given(self, headers: Headers) -> str:
        return str(cookie_parser(headers.get("cookie", "")).get(self._cookie, ""))

    def _fits(self, given: str) -> bool:
        return secrets.compare_digest(given.encode(), self._token.encode())

    def _enter(self, path: str, query: list[tuple[str, str]]) -> Response:
        """Puts the token into a cookie and takes it out of the address."""
        # Two slashes would begin the name of another host.
        address = "/" + path.lstrip("/") + (f"?{urlencode(query)}" if query else "")
        response = RedirectResponse(address, 303)
        # Lax, not strict: a link to a page may stand in a chat, and to open a page changes nothing.
        secure = self._public.scheme == "https"
        response.set_cookie(self._cookie, self._token, httponly=True, samesite="lax", secure=secure)
        return response


def _name(host: str) -> str:
    """The host without its port and brackets."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
