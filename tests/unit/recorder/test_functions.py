"""Arguments are recorded by value and without secrets, and different ones never match."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial
from pathlib import Path
from uuid import UUID

import msgspec
import pytest
from statehouse.recorder import DivergenceError, Run, record, replay, tool
from statehouse.recorder.calls import FORMAT, TOOL, Call
from statehouse.recorder.digests import PLACEHOLDER, Digests
from statehouse.recorder.functions import _Tool
from statehouse.recorder.tape import Tape

from statehouse import InvalidRequestError

DIGESTS = Digests("salt")


@dataclass
class Shop:
    name: str
    api_key: str

    def orders(self, customer, password):
        return []


@dataclass
class Charge:
    cents: object


@dataclass
class Refund:
    cents: object


class Item(msgspec.Struct):
    count: int


Color = Enum("Color", {"RED": 1, "BLUE": 2})
Size = StrEnum("Size", {"SMALL": "s"})


def request_for(value):
    return _Tool(lambda value: None, None).call_request((value,), {}, DIGESTS)[0]


def is_served(recorded, actual, **options):
    """Whether a call with the argument `actual` is replayed from one with `recorded`."""
    summary = {"kind": TOOL, "name": "<lambda>", "state": "done", "format": FORMAT}
    call = Call(1, summary, request_for(recorded).request, {"result": 1})
    return Tape([call], live=True, resuming=True, **options).take(request_for(actual)) is not None


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (Path("a/b.txt"), "a/b.txt"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        (Decimal("10.50"), "10.50"),
        (b"\xff", "/w=="),
        (datetime(2026, 1, 2, tzinfo=UTC), "2026-01-02T00:00:00Z"),
        (date(2026, 1, 2), "2026-01-02"),
        (timedelta(seconds=5), "PT5S"),
        (Color.RED, 1),
        ({"b", "a"}, ["a", "b"]),
        (Charge(Decimal(5)), {"cents": "5"}),
        (Item(2), {"count": 2}),
        ({UUID(int=0): 1}, {"00000000-0000-0000-0000-000000000000": 1}),
        (float("inf"), "inf"),
    ],
)
def test_common_types_are_stored_by_value(value, stored):
    assert request_for(value).request["arguments"] == {"value": stored}
    assert is_served(value, value)
    assert not is_served(value, stored)
    assert not is_served(stored, value)


@pytest.mark.parametrize("options", [{}, {"ignore": ["other"]}])
@pytest.mark.parametrize(
    ("first", "second"),
    [
        (Decimal(10), Decimal(9999)),
        (1, True),
        (1, 1.0),
        (Size.SMALL, "s"),
        (Charge(5), Refund(5)),
        ({1: "a"}, {"1": "a"}),
        ({1: "a", "1": "c"}, {1: "b", "1": "c"}),
        ({"token": "BTC"}, {"token": "ETH"}),
        ({"headers": {"X-User": "a"}}, {"headers": {"X-User": "b"}}),
        ({"url": "http://x/?keyword=a"}, {"url": "http://x/?keyword=b"}),
        (object(), object()),
        ([Charge(object())], [Charge(object())]),
        (object(), "<object>"),
    ],
)
def test_different_arguments_do_not_match(first, second, options):
    assert not is_served(first, second, **options)
    assert not is_served(second, first, **options)


def test_secrets_are_stored_as_placeholders():
    call = (Shop("north", "k-1"), "ada"), {"password": "k-2"}
    actual, _ = _Tool(Shop.orders, None).call_request(*call, DIGESTS)
    assert "k-" not in str(actual.request)
    assert len(set(PLACEHOLDER.findall(str(actual.request)))) == 2
    assert is_served({"password": "k-2"}, {"password": "k-2"})


def test_arguments_of_a_partial_are_recorded():
    actual, _ = _Tool(partial(Shop.orders, None, "ada"), None).call_request(("",), {}, DIGESTS)
    assert (actual.name, actual.request["arguments"]["customer"]) == ("orders", "ada")


def test_unrepresentable_argument_fails_a_replay_unless_it_is_ignored(client, agent_id):
    def total(connection, order):
        return Decimal(order)

    strict, lenient = tool(total), tool(total, load=Decimal, ignore=["connection"])
    with record(agent_id, "strict", client=client):
        strict(object(), 1)
    with record(agent_id, "lenient", client=client):
        lenient(object(), 1)
    run = Run.load(agent_id, "strict", client)
    with pytest.raises(DivergenceError, match=r"@tool\(ignore="), replay(run):
        strict(object(), 1)
    with replay(run, ignore=["arguments.connection"]):
        assert strict(object(), 1) == "1"
    with replay(Run.load(agent_id, "lenient", client)):
        assert lenient(None, 1) == Decimal(1)
    with pytest.raises(InvalidRequestError, match="no parameter 'db'"):
        tool(total, ignore=["db"])
