"""Watches stay alive while idle, and end when the client leaves."""

import asyncio

from statehouse.gateway import watch
from statehouse.gateway.watch import Watches

from statehouse import AsyncStatehouse


def test_an_idle_stream_reports_progress_until_its_client_leaves(cluster, agent_id, monkeypatch):
    monkeypatch.setattr(watch, "KEEP_ALIVE_S", 0.01)

    async def main():
        watches, incoming, outgoing = Watches(), asyncio.Queue(), asyncio.Queue()
        async with AsyncStatehouse(cluster.endpoints, agent_id) as client:
            await client.put("idle", "key", 1)

            def serve():
                return watches.serve(client, b"agent_id=idle", None, incoming.get, outgoing.put)

            stream = asyncio.create_task(serve())
            assert (await outgoing.get())["status"] == 200
            commit_ts = await client.put("busy", "key", 1)
            while int((await outgoing.get())["body"].removeprefix(b"id: ")) < commit_ts:
                pass
            incoming.put_nowait({"type": "http.disconnect"})
            assert await stream is None
            incoming.put_nowait({"type": "http.disconnect"})
            assert await serve() is None

    asyncio.run(main())
