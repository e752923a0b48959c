"""Rows are streamed in bounded messages, with keepalives during long reads."""

import asyncio
import threading

import pytest
from statehouse_proto.v2 import state_pb2
from statehouse_server.core import limits
from statehouse_server.rpc.backpressure import streaming
from statehouse_server.rpc.backpressure.response_budget import ResponseBudget
from statehouse_server.rpc.backpressure.scheduler import TURN_S, Pacer
from statehouse_server.rpc.backpressure.streaming import limit_rows, messages


def build(keys):
    return state_pb2.ListKeysResponse(keys=keys, served_at=7)


def sent_chunks(rows):
    """Stream these rows and return the keys in each message."""

    async def gather():
        pacer = Pacer(lambda: False, ResponseBudget(print))
        stream = messages(pacer, rows, len, build)
        return [state_pb2.ListKeysResponse.FromString(message) async for message in stream]

    responses = asyncio.run(gather())
    assert {response.served_at for response in responses} == {7}
    return [list(response.keys) for response in responses]


@pytest.mark.parametrize("rows", [[], [None, None]])
def test_empty_result_is_one_empty_message(rows):
    assert sent_chunks(rows) == [[]]


def test_all_rows_are_sent_in_order():
    rows = ["x" * (n % 7) for n in range(3 * limits.CHUNK_ROWS_MAX + 1)]
    chunks = sent_chunks(rows)
    assert [row for chunk in chunks for row in chunk] == rows
    assert all(0 < len(chunk) <= limits.CHUNK_ROWS_MAX for chunk in chunks)


def test_a_message_ends_with_the_row_that_fills_it():
    big = "x" * limits.CHUNK_BYTES_MAX
    assert [len(chunk) for chunk in sent_chunks(["", big, "", big, big])] == [2, 2, 1]


def test_read_yields_by_time_regardless_of_row_count():
    now_s, iterations = 0.0, 0

    async def scenario():
        async def other_task():
            nonlocal iterations
            while True:
                iterations += 1
                await asyncio.sleep(0)

        def slow_rows():
            nonlocal now_s
            for number in range(100):
                now_s += TURN_S
                yield str(number)

        task = asyncio.create_task(other_task())
        pacer = Pacer(lambda: False, ResponseBudget(print), now_s=lambda: now_s)
        async for _ in messages(pacer, slow_rows(), len, build):
            pass
        task.cancel()

    asyncio.run(scenario())
    assert iterations >= 100


def test_oversized_row_is_encoded_in_a_thread():
    on_main_thread = []

    def encode(keys):
        on_main_thread.append(threading.current_thread() is threading.main_thread())
        return build(keys)

    async def scenario():
        pacer = Pacer(lambda: False, ResponseBudget(print))
        rows = ["small", "x" * limits.CHUNK_BYTES_MAX, *["small"] * 10]
        return [message async for message in messages(pacer, rows, len, encode)]

    assert len(asyncio.run(scenario())) == 2
    assert on_main_thread == [False, True]


def test_long_search_sends_partial_results(monkeypatch):
    monkeypatch.setattr(streaming, "KEEPALIVE_INTERVAL_S", 0.0)
    monkeypatch.setattr("statehouse_server.rpc.backpressure.scheduler.TURN_S", 0.0)
    assert sent_chunks([None, "a", None]) == [[], ["a"], []]


def test_limit_rows_ignores_none_and_zero_means_all():
    rows = [None, 1, None, 2, 3]
    assert list(limit_rows(rows, 2)) == [None, 1, None, 2]
    assert list(limit_rows(rows, 0)) == rows
    assert list(limit_rows(rows, 9)) == rows
    iterator = iter(rows)
    list(limit_rows(iterator, 1))
    assert next(iterator) is None
