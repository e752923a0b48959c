"""Pydantic models and the frameworks' own result types, as stored values."""

import math
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import uuid4

import pydantic
import pytest
from langchain_core.messages import AIMessage, AnyMessage, BaseMessage, HumanMessage
from openai.types.chat import ChatCompletion
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr
from statehouse._values.codec import as_stored
from statehouse.errors import InvalidValueError, TypeMismatchError

from statehouse import Statehouse, convert

Item = TypeVar("Item")


class Order(BaseModel, strict=True, extra="forbid", serialize_by_alias=True):
    order_id: int = Field(validation_alias="in", serialization_alias="out")
    total: Decimal = Decimal("0.10000000000000000000000000000000001")
    placed_at: datetime = datetime(2031, 5, 1, tzinfo=UTC)
    size: tuple[int, int] = (1, 2)
    tags: set[str] = set("hgfedcba")

    @pydantic.computed_field
    @property
    def double(self) -> int:
        return 2 * self.order_id


ORDER = Order.model_validate({"in": 10**30})


class Page(BaseModel, Generic[Item]):
    item: Item


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


@dataclass
class Shipment:
    orders: list[Order]


@pydantic.dataclasses.dataclass
class Site:
    url: HttpUrl


@dataclass
class Upload:
    data: bytes


@dataclass
class Chat:
    messages: list[AnyMessage]


class Image(BaseModel, ser_json_bytes="base64"):
    data: bytes


class Action(BaseModel):
    """A base class without fields."""


class Refund(Action):
    cents: int


class Article(BaseModel):
    name: str = Field(alias="title")
    title: str = Field(alias="heading")


class Login(BaseModel):
    hidden: SecretStr | None = Field(None, exclude=True)
    shown: Annotated[SecretStr, pydantic.PlainSerializer(SecretStr.get_secret_value)]


TOOL_CALL_MESSAGE = AIMessage("", tool_calls=[{"name": "look", "args": {}, "id": "1"}])


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        (ORDER, Order),
        ({"a": [ORDER, None]}, dict[str, list[Order | None]]),
        (Page[Order](item=ORDER), Page[Order]),
        (Shipment([ORDER]), Shipment),
        (Dog(), Annotated[Cat | Dog, Field(discriminator="kind")]),
        (RootModel[set[int]]({1, 2}), RootModel[set[int]]),
        (Site("https://example.com"), Site),
        (HttpUrl("https://example.com"), HttpUrl),
        ([HumanMessage("hi"), TOOL_CALL_MESSAGE], list[AnyMessage]),
        (Page[AnyMessage](item=TOOL_CALL_MESSAGE), Page[AnyMessage]),
        (Upload(b"abc"), Upload | Image),
        ([Upload(b"\xff"), Cat()], list[Annotated[Upload, Field(title="file")] | Cat]),
        (Chat([HumanMessage("hi"), TOOL_CALL_MESSAGE]), Chat),
    ],
    # The name of a generic model can contain an address, and workers must agree on test names.
    ids=lambda value: type(value).__name__.partition("[")[0],
)
def test_round_trip(value, hint):
    assert convert(as_stored(value), hint) == value


def test_fields_are_stored_by_name_and_read_by_name_or_alias():
    stored = as_stored(ORDER)
    assert list(stored) == ["order_id", "total", "placed_at", "size", "tags"]
    assert stored["tags"] == list("abcdefgh")
    assert convert({"in": 10**30}, Order) == ORDER
    with pytest.raises(TypeMismatchError, match="valid integer"):
        convert({"order_id": "1"}, Order)


@pytest.mark.parametrize(
    ("value", "path", "message"),
    [
        (SecretStr("hunter2"), "$", "SecretStr would not read back equal"),
        ([Page[SecretStr](item="hunter2")], "$[0].item", "SecretStr would not read back equal"),
        (Page[Any](item={"a": SecretStr("hunter2")}), "$.item.a", "would read back as a str"),
        (Login(hidden="hunter2", shown="b"), "$.hidden", "would read back as a NoneType"),
        (Page[float](item=math.nan), "$.item", "float would not read back equal"),
        (Page[Any](item=[math.inf]), "$.item[0]", "float would read back as a NoneType"),
        (Page[list[Action]](item=[Refund(cents=500)]), "$.item[0]", "Refund would read back as"),
        (Image(data=b"\xff\x00"), "$.data", "bytes would not read back equal"),
        (Article(title="N", heading="T"), "$.name", "str would not read back equal"),
        (Page[bytes](item=b"\xff"), "$", "utf-8"),
        (Page[BaseMessage](item=TOOL_CALL_MESSAGE), "$.item", "read back as a BaseMessage"),
    ],
)
def test_what_pydantic_would_lose_is_rejected(value, path, message):
    with pytest.raises(InvalidValueError, match=message) as caught:
        as_stored(value)
    assert caught.value.path == path
    assert "hunter2" not in str(caught.value)


def test_secret_can_be_left_out_or_revealed():
    assert as_stored(Login(shown="b")) == {"shown": "b"}


def test_model_response_as_the_result_of_an_effect(url):
    choice = {
        "index": 0,
        "finish_reason": "stop",
        "message": {"role": "assistant", "content": "Hi"},
    }
    fields = {"id": "1", "created": 1, "model": "m", "object": "chat.completion"}
    response = ChatCompletion.construct(**fields, choices=[choice], vendor_field=1)
    responses = [response, response]

    def ask() -> ChatCompletion:
        return responses.pop()

    with Statehouse(url, uuid4().hex) as client:
        for _ in range(2):
            assert client.effect("a", "run", "ask", ask, type=ChatCompletion) == response
