"""A lookup's "nothing" does not finish an effect, and a model's new field does not block one."""

import asyncio
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NamedTuple

import msgspec
import pytest
from pydantic import BaseModel, RootModel, create_model
from statehouse.errors import EffectFailedError, EffectUnknownError

from statehouse import AsyncStatehouse, InvalidRequestError
from tests.fixtures import clients

client = clients.of_cluster_for_the_file


@pytest.fixture(params=["blocking", "asyncio"])
def pay(request, cluster, client, agent_id):
    async def pay_async(action, **options):
        async with AsyncStatehouse(cluster.endpoints) as other:
            return await other.effect(agent_id, "run", "pay", action, **options)

    if request.param == "asyncio":
        return lambda action, **options: asyncio.run(pay_async(action, **options))
    return lambda action, **options: client.effect(agent_id, "run", "pay", action, **options)


def times_out():
    raise TimeoutError


def never():
    pytest.fail("the action ran")


def interrupt(pay, **options):
    with pytest.raises(TimeoutError):
        pay(times_out, **options)


def test_an_empty_answer_of_a_lookup_records_nothing(client, agent_id, pay):
    interrupt(pay)
    (before,) = client.effects.list_unknown(agent_id)
    for answer in False, 0, "", b"", [], {}, set(), Decimal(0), iter([]), RootModel[list]([]):
        with pytest.raises(EffectUnknownError, match="Return None") as caught:
            pay(never, on_unknown=lambda answer=answer: answer)
        assert [caught.value.effect] == client.effects.list_unknown(agent_id) == [before]
    client.effects.resolve(agent_id, before, result=[])
    assert pay(never) == []


def test_an_actions_own_empty_result_counts(pay):
    assert pay(lambda: False) is pay(never, on_unknown=never) is False


class Payment(BaseModel):
    cents: int
    currency: str = "EUR"
    notes: dict[str, int] = {}


@dataclass
class Order:
    payments: list[Payment]
    tags: list[str] = field(default_factory=list)


class Row(msgspec.Struct, array_like=True):
    cents: int
    currency: str = "EUR"


class Pair(NamedTuple):
    cents: int
    currency: str = "EUR"


OLD = create_model("Payment", cents=int)(cents=5)
NEW = Payment(cents=5)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (OLD, NEW),
        ({"to": "ada", "parts": [1, (OLD,)]}, {"to": "ada", "parts": [1, (NEW,)]}),
        ({"payments": [OLD]}, Order([NEW])),
        ([[5], [5]], [Row(5), Pair(5)]),
    ],
)
def test_a_new_field_with_its_default_is_no_difference(pay, old, new):
    interrupt(pay, arguments=old)
    interrupt(pay, arguments=new, on_unknown="retry")
    interrupt(pay, arguments=old, on_unknown="retry")  # Both releases run during an upgrade.
    assert pay(lambda: 17, arguments=new, on_unknown="retry") == 17
    assert pay(never, arguments=new) == pay(never, arguments=old) == 17


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (OLD, Payment(cents=6)),
        ([OLD], [Payment(cents=5, currency="USD")]),
        (OLD, Payment(cents=5, notes={"tip": 1})),
        ([OLD], [NEW, NEW]),
        ({"a": OLD}, {"a": NEW, "b": None}),
        ({"payments": [{"cents": 5, "to": "bob"}]}, Order([NEW])),
        ({"cents": "5"}, NEW),
        (None, NEW),
    ],
)
def test_other_arguments_are_refused_without_advising_another_key(pay, old, new):
    interrupt(pay, arguments=old)
    with pytest.raises(InvalidRequestError, match=r"effects\.resolve") as caught:
        pay(never, arguments=new, on_unknown="retry")
    assert "key" not in str(caught.value)


def test_another_key_is_advised_after_a_failure(pay):
    with pytest.raises(EffectFailedError):
        pay(times_out, arguments=5, failures=(TimeoutError,))
    with pytest.raises(InvalidRequestError, match=r"did not happen.*another key="):
        pay(never, arguments=6)
