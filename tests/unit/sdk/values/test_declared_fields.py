"""Which fields a type declares as text."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NewType, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
from statehouse._values.declared_fields import is_text_field

Part = TypeVar("Part")
Zip = NewType("Zip", str)


class Address(pydantic.BaseModel):
    zip: Annotated[str, pydantic.Field(alias="postalCode", max_length=10)]
    since: date


class Box(pydantic.BaseModel):
    zip: int


class Release(msgspec.Struct, rename="camel"):
    app_version: str


class Labels(TypedDict):
    tier: NotRequired[Literal["1", "10"]]


@dataclass
class Wrapper(Generic[Part]):
    part: Part


@dataclass
class Seller:
    zip: "Zip | None"
    price: Decimal
    code: str | int
    anything: Any
    address: Address | None
    release: Release
    labels: Labels
    versions: dict[str, str]


@pytest.mark.parametrize(
    ("hint", "text", "other"),
    [
        (Seller, "zip", "price"),
        (Seller, "address.zip", "address.since"),
        (Seller, "release.appVersion", "code"),
        (Seller, "labels.tier", "anything.zip"),
        (Seller, "versions.app", "unknown"),
        (Wrapper[str], "part", "value"),
        (Wrapper[Address], "part.zip", "part"),
        (pydantic.RootModel[dict[str, str]], "app", "app.major"),
        (str, "value", "zip"),
    ],
)
def test_a_field_is_text_if_its_type_allows_only_a_string(hint, text, other):
    assert (is_text_field(hint, text), is_text_field(hint, other)) == (True, False)


@pytest.mark.parametrize("hint", [None, Any, dict, dict[str, Any], Address | Box])
def test_a_type_that_leaves_it_open_declares_no_text(hint):
    assert not is_text_field(hint, "zip")
