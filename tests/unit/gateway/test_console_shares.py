"""One person's unfinished forms leave the console usable for the others."""

import asyncio

from starlette.requests import Request
from starlette.responses import Response
from statehouse.gateway.console_shares import ConsoleShares
from statehouse.gateway.fairness import Shares


def test_stalled_forms_use_up_only_their_senders_requests():
    async def echo(scope, receive, send):
        await Response(await Request(scope, receive).body())(scope, receive, send)

    console = ConsoleShares(Shares(connections_max=8), echo)

    async def post(user, body=None):
        incoming, outgoing = asyncio.Queue(), asyncio.Queue()
        if body is not None:
            incoming.put_nowait({"type": "http.request", "body": body})
        scope = {"type": "http", "path": "/change", "headers": [], "state": {"user": user}}
        await console(scope, incoming.get, outgoing.put)
        return outgoing.get_nowait()["status"], outgoing.get_nowait()["body"]

    async def main():
        stalled = [asyncio.create_task(post("mallory")) for _ in range(4)]
        await asyncio.sleep(0)
        assert (await post("mallory", b"form"))[0] == 429
        assert await post("ada", b"form") == (200, b"form")
        for task in stalled:
            task.cancel()

    asyncio.run(main())
