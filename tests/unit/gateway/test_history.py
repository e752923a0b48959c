import asyncio
import threading

import pytest
from statehouse.gateway.call import Caller
from statehouse.gateway.calls import history
from statehouse.provenance import tracing
from statehouse.provenance._walk.ranking import Ranking
from statehouse.testing import Server

from statehouse import AsyncStatehouse, TooLargeError


def test_a_trace_ranks_off_the_event_loop_and_keeps_its_read_limit(monkeypatch):
    ranking_threads = []

    def ranking(*args, **kwargs):
        ranking_threads.append(threading.current_thread())
        return Ranking(*args, **kwargs)

    async def main(url):
        async with AsyncStatehouse(url) as client:
            await client.put("policy", "limit", "It is 1000 dollars.")
            request = history.TraceRequest(text="1000", memory="policy", key="limit")
            result = await history.trace(Caller(client, {}), request)
            assert result["claim"] == "It is 1000 dollars."

            monkeypatch.setattr(history, "READ_BYTES_MAX", 10)
            with pytest.raises(TooLargeError, match="Python client"):
                await history.trace(Caller(client, {}), request)

    monkeypatch.setattr(tracing, "Ranking", ranking)
    with Server() as server:
        asyncio.run(main(server.url))
    (thread,) = ranking_threads
    assert thread is not threading.current_thread()
