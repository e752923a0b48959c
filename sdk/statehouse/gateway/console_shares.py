"""Puts the requests of people who are logged in to the console under the API's limits."""

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from statehouse import TooLargeError
from statehouse.errors import OverloadedError
from statehouse.gateway.bodies import Reservation
from statehouse.gateway.errors import GatewayError, describe
from statehouse.gateway.fairness import Shares


class ConsoleShares:
    """ASGI middleware between the console's login and its pages, which raise no SDK errors."""

    def __init__(self, shares: Shares, pages: ASGIApp) -> None:
        self._shares, self._pages = shares, pages

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        user = scope.get("state", {}).get("user")
        try:
            if user is None:  # A static file.
                await self._pages(scope, receive, send)
            elif scope["path"] == "/events":
                with self._shares.watches.hold(user):
                    await self._pages(scope, receive, send)
            else:
                await self._serve(user, scope, receive, send)
        except (OverloadedError, TooLargeError, GatewayError) as error:
            status, body = describe(error)
            await PlainTextResponse(body.detail, status)(scope, receive, send)

    async def _serve(self, user: str, scope: Scope, receive: Receive, send: Send) -> None:
        with self._shares.requests.hold(user), Reservation(self._shares.budget, user) as memory:
            body = await memory.read(receive, Headers(scope=scope).get("content-length", ""))
            unread: list[Message] = [{"type": "http.request", "body": body}]

            async def receive_again() -> Message:
                return unread.pop() if unread else await receive()

            async def respond() -> None:
                await self._pages(scope, receive_again, send)

            await self._shares.pacer.run(user, respond())
