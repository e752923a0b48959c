"""Decoders that run in step get their own results, errors and cancellation."""

import asyncio
from types import SimpleNamespace

import pytest
from statehouse.conversations._decoding.decoders import _BUILT_IN, decoder_of
from statehouse.conversations._decoding.shared_reads import read_together
from statehouse.conversations.model import Placeholder
from statehouse.errors import TrimmedError, UnavailableError


class Client:
    """Answers each query with its agent and key. It suspends, as the asyncio client does."""

    def __init__(self):
        self.requests = []

    async def head(self):
        return SimpleNamespace(commit_ts=7)

    async def read(self, *queries, **options):
        self.requests.append(len(queries))
        await asyncio.sleep(0)
        if any(query.agent_id == "trimmed" for query in queries):
            raise TrimmedError("no longer kept")
        if any(query.agent_id == "unavailable" for query in queries):
            raise UnavailableError("no leader")
        return [[query.agent_id, query.prefix, query.at, options] for query in queries]


def threads(*names):
    return [SimpleNamespace(agent_id=name) for name in names]


async def read_twice(source, _thread):
    first = await source.scan([source.prefix("x"), source.prefix("y")])
    await asyncio.sleep(0)
    options = {"preview_bytes": 0} if source.agent_id == "c" else {}
    return first + await source.scan([source.prefix("z")], **options)


async def test_each_decoder_gets_its_own_results_from_shared_requests():
    client = Client()
    contents = await read_together(client, threads("a", "b", "c"), read_twice)
    assert contents[1] == [["b", "x", 7, {}], ["b", "y", 7, {}], ["b", "z", 7, {}]]
    assert contents[2][2] == ["c", "z", 7, {"preview_bytes": 0}]
    assert client.requests == [6, 2, 1]


async def test_a_trimmed_thread_does_not_affect_the_others():
    a, trimmed, b = await read_together(Client(), threads("a", "trimmed", "b"), read_twice)
    assert trimmed == [Placeholder.of("trimmed")] * 3
    assert [row[0] for row in a + b] == ["a"] * 3 + ["b"] * 3


async def test_an_outage_is_not_waited_for_once_for_each_thread():
    client = Client()
    with pytest.raises(UnavailableError):
        await read_together(client, threads("a", "unavailable", "b"), read_twice)
    assert client.requests == [6]


async def test_no_request_has_too_many_queries():
    async def read_many(source, _thread):
        return len(await source.scan([source.prefix("x")] * 400))

    client = Client()
    assert await read_together(client, threads(*"abcde"), read_many) == [400] * 5
    assert client.requests == [800, 800, 400]


async def test_cancellation_reaches_the_running_decoder_and_closes_the_others():
    is_stuck, ended = asyncio.Event(), []

    async def read(source, _thread):
        try:
            if source.agent_id == "stuck":
                is_stuck.set()
                await asyncio.Event().wait()
            await source.read(source.prefix("x"))
        finally:
            ended.append(source.agent_id)

    task = asyncio.create_task(read_together(Client(), threads("a", "stuck", "b"), read))
    await is_stuck.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended == ["stuck", "a"]


def test_each_built_in_decoder_is_listed_under_its_own_framework():
    assert [decoder_of(name).framework for name in _BUILT_IN] == list(_BUILT_IN)
