"""Silent connections cannot shut out other clients."""

import asyncio

import pytest
import uvicorn
from statehouse.gateway.connections import check_uvicorn, limited_protocol
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.server import ServerState

from statehouse import StatehouseError


@pytest.mark.parametrize("sent", [b"", b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\n"])
def test_a_new_connection_replaces_the_longest_idle_one(sent):
    async def main():
        started, finish = asyncio.Event(), asyncio.Event()

        async def app(scope, receive, send):
            started.set()
            await finish.wait()
            await send({"type": "http.response.start", "status": 204})
            await send({"type": "http.response.body"})

        protocol = limited_protocol(2)
        config, state = uvicorn.Config(app, ws="none", log_config=None), ServerState()
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: protocol(config, state, {}), "127.0.0.1")
        address, request = server.sockets[0].getsockname(), b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"
        busy = await asyncio.open_connection(*address)
        busy[1].write(request)
        await started.wait()
        silent = await asyncio.open_connection(*address)
        if sent:
            started.clear()
            silent[1].write(sent)
            await started.wait()
        new = await asyncio.open_connection(*address)
        assert await silent[0].read() == b""
        new[1].write(request)
        finish.set()
        for reader, _ in (busy, new):
            assert b" 204 " in await reader.readline()
        for _, writer in (busy, silent, new):
            writer.close()
            await writer.wait_closed()
        for connection in list(state.connections):
            connection.transport.abort()
        server.close()
        await server.wait_closed()

    asyncio.run(asyncio.wait_for(main(), 60))


def test_a_uvicorn_without_an_attribute_that_the_limits_need_is_rejected(monkeypatch, caplog):
    asyncio.run(check_uvicorn())
    initialize = FlowControl.__init__

    def rename(self, transport):
        initialize(self, transport)
        self.is_paused = vars(self).pop("write_paused")

    monkeypatch.setattr(FlowControl, "__init__", rename)
    monkeypatch.setattr(FlowControl, "resume_writing", lambda self: None)
    with pytest.raises(StatehouseError, match=r"write_paused.*did not start.*'uvicorn<"):
        asyncio.run(check_uvicorn())
    assert not caplog.records
