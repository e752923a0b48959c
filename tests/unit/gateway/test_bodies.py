"""Request bodies are bounded one by one and together."""

import asyncio

import pytest
from statehouse.errors import OverloadedError
from statehouse.gateway import bodies
from statehouse.gateway.bodies import Budget, Reservation
from statehouse.gateway.errors import GatewayError

from statehouse import TooLargeError


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for name, limit in (
        ("SMALL_BYTES", 2),
        ("BODY_BYTES", 8),
        ("TOTAL_BYTES", 10),
        ("ITEMS", 2),
    ):
        monkeypatch.setattr(bodies, f"{name}_MAX", limit)
    monkeypatch.setattr(bodies, "USER_SHARE_BYTES", 4)


def read(reservation, *parts, length=""):
    async def main():
        messages = asyncio.Queue()
        for part in parts:
            messages.put_nowait({"type": "http.request", "body": part, "more_body": bool(part)})
        return await reservation.read(messages.get, length)

    return asyncio.run(main())


def test_a_body_without_a_length_is_limited_as_it_arrives():
    with Reservation(Budget()) as reservation, pytest.raises(TooLargeError):
        read(reservation, b"12345", b"6789")


def test_large_bodies_share_a_budget_that_does_not_shut_out_small_ones():
    budget = Budget()
    with Reservation(budget) as first:
        assert read(first, b"1234", b"5678", b"") == b"12345678"
        with Reservation(budget) as second, pytest.raises(OverloadedError, match="large"):
            read(second, b"123", b"")
        with Reservation(budget) as second:
            assert read(second, b"12", b"") == b"12"
    assert budget.size_bytes == 0


def test_one_user_cannot_use_up_the_share_of_another():
    budget = Budget()
    with Reservation(budget, "mallory") as first:
        first.add(100)
        with Reservation(budget, "ada") as second:
            assert read(second, b"1234", b"") == b"1234"
            with pytest.raises(OverloadedError):
                second.add(1)
    assert not budget.bytes_by_owner


def test_json_items_count_as_memory_unless_they_are_in_a_string():
    budget = Budget()
    with Reservation(budget) as reservation:
        read(reservation, b"[[]]", b"")
        assert budget.size_bytes == 4 + 2 * bodies.ITEM_BYTES
    bodies.check_items(b'"\\",,,"', 2)
    for body in (b"[[[]]]", b'"\\\\",,,'):
        with pytest.raises(TooLargeError, match="items"):
            bodies.check_items(body, 2)


def test_a_body_that_is_shorter_than_announced_is_rejected():
    with Reservation(Budget()) as reservation, pytest.raises(GatewayError, match="did not arrive"):
        read(reservation, b"", length="2")


def test_a_body_that_stalls_times_out(monkeypatch):
    monkeypatch.setattr(bodies, "READ_TIMEOUT_S", 0)
    with Reservation(Budget()) as reservation, pytest.raises(GatewayError, match="did not arrive"):
        read(reservation, b"1")
