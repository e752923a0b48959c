"""Typed values are stored as plain JSON and read back equal, or are rejected with a path."""

import enum
import math
import subprocess
import sys
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Generic, TypeVar
from uuid import UUID

import msgspec
import pytest
from statehouse._values.codec import as_stored
from statehouse.errors import InvalidValueError, TypeMismatchError
from statehouse.limits import JSON_DEPTH_MAX

from statehouse import InvalidRequestError, convert, register_type

Item = TypeVar("Item")


class Status(enum.Enum):
    PAID = "paid"


@dataclass
class Box(Generic[Item]):
    item: Item


@dataclass
class Order:
    tags: set[str] = field(default_factory=set)
    scan: bytes = b""
    lines: dict[int, Decimal] = field(default_factory=dict)


class Cat(msgspec.Struct, tag=True, rename="camel"):
    nick_names: frozenset[str]


class Dog(msgspec.Struct, tag=True, array_like=True):
    tricks: frozenset[str]


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __eq__(self, other):
        return self.cents == other.cents


register_type(Money, encode=lambda money: money.cents, decode=Money)

LETTERS = frozenset("hgfedcba")
LONG_DECIMAL = "0.12345678901234567890123456789012345678900"


@pytest.mark.parametrize(
    ("value", "hint", "stored"),
    [
        (datetime(2031, 5, 1, 0, 0, 0, 1), datetime, "2031-05-01T00:00:00.000001"),
        (datetime(2031, 5, 1, tzinfo=UTC), datetime, "2031-05-01T00:00:00Z"),
        ((date(2031, 5, 1), time(9)), tuple[date, time], ["2031-05-01", "09:00:00"]),
        (timedelta(seconds=90), timedelta, "PT90S"),
        (UUID(int=1), UUID, "00000000-0000-0000-0000-000000000001"),
        (Decimal(LONG_DECIMAL), Decimal, LONG_DECIMAL),
        ({"a": [Status.PAID]}, dict[str, list[Status]], {"a": ["paid"]}),
        (Box[Path](Path("a")), Box[Path], {"item": "a"}),
        (Box(10**100), Box[int], {"item": 10**100}),
        (Box[Box[Money]](Box(Money(5))), Box[Box[Money]] | None, {"item": {"item": 5}}),
        (
            Order(set(LETTERS), b"\xff", {1: Decimal("1.10")}),
            Order,
            {"tags": sorted(LETTERS), "scan": "/w==", "lines": {"1": "1.10"}},
        ),
        (Cat(LETTERS), Cat, {"type": "Cat", "nickNames": sorted(LETTERS)}),
        (Dog(LETTERS), Dog, ["Dog", sorted(LETTERS)]),
        (b"raw", bytes, b"raw"),
        (1, Annotated[int, ["unhashable"]], 1),
    ],
)
def test_round_trip(value, hint, stored):
    assert as_stored(value) == stored
    assert convert(stored, hint) == value


@dataclass
class Link:
    next: "Link | None"


def nested(depth):
    return Link(nested(depth - 1)) if depth else None


@dataclass
class Log:
    lines: list[str] = field(init=False)

    def __post_init__(self):
        self.lines = []


@dataclass
class Stamp:
    at: datetime


@dataclass(eq=False)
class Incomparable:
    items: list[Any]


STARTED_LOG = Log()
STARTED_LOG.lines.append("started")


CYCLE = Box(None)
CYCLE.item = CYCLE


@pytest.mark.parametrize(
    ("value", "path", "message"),
    [
        ([Box(math.nan)], "$[0].item", "float would not read back equal"),
        ({"a": Box({1: 1, "1": 2})}, "$.a.item", "dict would not read back equal"),
        (Stamp(datetime(1900, 1, 1, tzinfo=timezone(timedelta(seconds=61)))), "$.at", "equal"),
        (STARTED_LOG, "$.lines", "list would not read back equal"),
        (Box(date(2031, 5, 1)), "$.item", "date would read back as a str"),
        (Incomparable([(1, 2)]), "$.items[0]", "tuple would read back as a list"),
        (Stamp("soon"), "$", "could not be read back"),
        ({"a": Box(object())}, "$.a", "builtins.object is not a supported type"),
        (Box("\ud800"), "$", "surrogate"),
        (Box, "$", "not a supported type"),
        (CYCLE, "$", "cannot be encoded"),
    ],
    ids=[
        *("nan", "keys", "offset", "reset", "untyped", "tuple", "invalid", "unsupported"),
        *("surrogate", "class", "cycle"),
    ],
)
def test_lossy_value_is_rejected(value, path, message):
    with pytest.raises(InvalidValueError, match=message) as caught:
        as_stored(value)
    assert caught.value.path == path


def test_classes_without_equality_are_compared_by_their_content():
    class Handle:
        def __init__(self, name):
            self.name = name

    register_type(Handle, encode=lambda handle: handle.name, decode=lambda name: Handle(name[:2]))
    assert as_stored([Incomparable([1]), Handle("ab")]) == [{"items": [1]}, "ab"]
    with pytest.raises(InvalidValueError, match="would not read back equal"):
        as_stored(Handle("abc"))


def test_a_time_in_the_repeated_hour_of_daylight_saving_is_stored():
    class FallBack(tzinfo):
        def utcoffset(self, moment):
            return timedelta(hours=1 - moment.fold)

    assert as_stored(datetime(2031, 10, 26, 1, 30, tzinfo=FallBack())).endswith("01:30:00+01:00")


def test_depth_limit_covers_plain_and_typed_levels_together():
    value = nested(2)
    for _ in range(JSON_DEPTH_MAX - 2):
        value = [value]
    assert as_stored(value)
    with pytest.raises(InvalidValueError, match="json_depth_max"):
        as_stored([value])


@pytest.mark.parametrize(("stored", "hint"), [("1", int), ({}, Box[Any]), (b"{}", Order)])
def test_mismatch_is_not_coerced(stored, hint):
    with pytest.raises(TypeMismatchError):
        convert(stored, hint)


def test_ambiguous_type_is_rejected():
    with pytest.raises(InvalidRequestError, match="not supported"):
        convert({}, Box[int] | Order)


def test_builtin_conversion_cannot_be_replaced():
    with pytest.raises(InvalidRequestError, match="already supported"):
        register_type(Order, encode=str, decode=Order)


@pytest.mark.slow
def test_type_checker_infers_the_requested_type(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        """
from typing import Any, assert_type
from statehouse import AsyncStatehouse, Statehouse, convert

class Order: ...

async def use(client: Statehouse, other: AsyncStatehouse) -> None:
    assert_type(client.get("a", "k"), Any)
    assert_type(client.get("a", "k", type=Order), Order | None)
    assert_type(await other.get("a", "k", type=list[Order]), list[Order] | None)
    assert_type(client.begin_transaction().get("a", "k", Order(), type=Order), Order)
    assert_type(client.as_of(1).get("a", "k", 0, type=Order), Order | int)
    assert_type(client.effect("a", "r", "n", Order, type=Order), Order)
    assert_type(convert({}, Order), Order)
    client.watch("a", timeout=1).close()
    await other.watch("a", progress=True).aclose()
"""
    )
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", str(program)]
    root = Path(__file__).parents[4]
    result = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
