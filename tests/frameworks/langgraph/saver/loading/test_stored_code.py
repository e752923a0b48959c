"""Loading a thread calls no function that it names, and still rebuilds the application's classes.

LangGraph's own serializer is the reference. A planted call only creates a directory.
"""

import json
import os
import re
import subprocess
import sys
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from ipaddress import IPv4Interface, IPv6Network
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import ormsgpack
import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.serde import jsonplus
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Send
from pydantic import BaseModel, SecretStr, v1
from statehouse.integrations.langgraph import LostValueError, StatehouseSaver, read_requests

from statehouse import Statehouse, StatehouseError
from tests.frameworks.support.official_databases import Target
from tests.helpers.waiting import TIMEOUT_S

DOCS = Path(__file__).parents[5] / "docs"
GUEST = {"configurable": {"thread_id": "guest"}}
HONEST = {"configurable": {"thread_id": "honest"}}


class Order(BaseModel):
    number: int


class OldOrder(v1.BaseModel):
    number: int


class Color(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int


@dataclass
class Line:
    color: Color
    price: Decimal


@dataclass
class Folder:
    """Its constructor has an effect, which only the strict mode prevents."""

    name: str

    def __post_init__(self):
        Path(self.name).mkdir()


class Plain:
    def __init__(self, name):
        Path(name).mkdir()


def make_folder(name):
    Path(name).mkdir()


class Reply(AIMessage):
    pass


class Dispatch(Send):
    pass


class State(MessagesState):
    note: Any
    order: Order


class Reversal:
    def encrypt(self, plaintext):
        return "reversed", plaintext[::-1]

    def decrypt(self, _name, ciphertext):
        return ciphertext[::-1]


DEFAULTS = pytest.mark.parametrize(
    "serde", [None, EncryptedSerializer(Reversal())], ids=["default", "encrypted"]
)


def graph(saver):
    builder = StateGraph(State).add_node("answer", lambda _: {}).add_edge(START, "answer")
    return builder.compile(checkpointer=saver)


def call(code, module, name, *rest):
    return ormsgpack.Ext(code, ormsgpack.packb([module, name, *rest]))


def calls_of(module, name, marker):
    """Return a call in each of the forms that LangGraph's decoder knows."""
    marker = str(marker)
    by_name = [call(code, module, name, {"name": marker}) for code in (2, 4, 5)]
    by_position = [call(0, module, name, marker), call(1, module, name, [marker])]
    return [*by_name, *by_position, call(3, module, name, marker, "__call__")]


class PlantingSerializer(JsonPlusSerializer):
    """Stores a planted value in place of the text "PLANT", and of recorded requests."""

    def __init__(self, planted):
        super().__init__()
        self._planted = planted

    def dumps_typed(self, value):
        if value == "PLANT" or (isinstance(value, dict) and "calls" in value):
            return "msgpack", ormsgpack.packb(self._planted)
        return super().dumps_typed(value)


def plant(client, planted):
    graph(StatehouseSaver(client, serde=PlantingSerializer(planted))).invoke(
        {"note": "PLANT"}, GUEST
    )


@DEFAULTS
@pytest.mark.parametrize("name", ["make_folder", "Plain"])
def test_no_form_of_a_planted_call_runs(statehouse, tmp_path, serde, name):
    marker = tmp_path / "ran"
    calls = calls_of(__name__, name, marker)
    plant(
        statehouse,
        [calls, call(0, "builtins", "list", calls), call(0, "collections", "deque", calls)],
    )
    saver = StatehouseSaver(statehouse, serde=serde)
    assert graph(saver).get_state(GUEST).values["note"][0][0] == {"name": str(marker)}
    assert list(saver.list(None))
    for version in (1, 2):
        old = {"lc": version, "type": "constructor", "id": [*__name__.split("."), name]}
        data = json.dumps(old | {"kwargs": {"name": str(marker)}}).encode()
        with suppress(ValueError):  # How langgraph-checkpoint 4.1 refuses it.
            assert isinstance(saver.serde.loads_typed(("json", data)), dict)
    assert not marker.exists()

    # A serializer that the application has created stays as it is.
    graph(StatehouseSaver(statehouse, serde=JsonPlusSerializer())).get_state(GUEST)
    assert marker.exists()


def test_a_call_in_place_of_a_recorded_request_does_not_run(statehouse, tmp_path):
    from tests.frameworks.support.model_requests_support import bot, say, scripted

    marker = tmp_path / "ran"
    planting = PlantingSerializer(call(0, "os", "mkdir", str(marker)))
    say(
        bot(StatehouseSaver(statehouse, serde=planting, record_requests=True), scripted([])),
        "Hello",
    )
    with pytest.raises(LostValueError):
        read_requests(statehouse, "t", serde=EncryptedSerializer(Reversal()))
    assert not marker.exists()
    with pytest.raises(LostValueError):
        read_requests(statehouse, "t", serde=JsonPlusSerializer())
    assert marker.exists()


ENCRYPTING = EncryptedSerializer(Reversal())
UNRESTRICTED = EncryptedSerializer(Reversal(), JsonPlusSerializer())


class UnjoinableSerializer(PlantingSerializer):
    """Mixes formats, so that an export to SQLite must load the whole checkpoint."""

    def dumps_typed(self, value):
        return ("json", b"7") if value == "JSON" else super().dumps_typed(value)


def test_an_export_runs_no_planted_call(statehouse, tmp_path):
    marker, target = tmp_path / "ran", Target(tmp_path / "export.db", True)
    planting = UnjoinableSerializer(call(0, "os", "mkdir", str(marker)))
    graph(StatehouseSaver(statehouse, serde=planting)).invoke(
        {"note": "PLANT", "order": "JSON"}, GUEST
    )
    for options in ((), ("--serde", f"{__name__}:ENCRYPTING")):
        code, output = target.export(*options)
        assert (code, marker.exists()) == (1, False), output
    assert "cannot restore its objects of mkdir" in output
    target.export("--serde", f"{__name__}:UNRESTRICTED")
    assert marker.exists()


def test_a_package_is_not_run_as_a_program(statehouse, tmp_path, monkeypatch):
    marker, package = tmp_path / "ran", tmp_path / "planted_tool"
    package.mkdir()
    (package / "__main__.py").write_text(f"import os; os.mkdir({str(marker)!r})")
    monkeypatch.syspath_prepend(tmp_path)
    modules = "planted_tool.__main__", "planted_tool.__main__.inner"
    plant(statehouse, [call(0, module, "Name", 1) for module in modules])
    assert graph(StatehouseSaver(statehouse)).get_state(GUEST).values["note"] == [1, 1]
    assert not marker.exists()


@DEFAULTS
def test_every_kind_that_langgraph_stores_comes_back(statehouse, serde):
    def subclass(base, *arguments):
        name = f"Own{base.__name__}"
        globals()[name] = type(name, (base,), {"__module__": __name__})
        return globals()[name](*arguments)

    values = [Order(number=7), OldOrder(number=7), Point(1), Line(Color.RED, Decimal("1.5"))]
    values += [Reply("hi"), SecretStr("s"), Dispatch("node", 1), re.compile("a"), datetime.now(UTC)]
    standard = [(set, "a"), (frozenset, "a"), (deque, "a"), (Decimal, 1), (UUID, "1" * 32)]
    standard += [(date, 2027, 1, 2), (time, 1), (timedelta, 1), (type(Path()), "a")]
    standard += [(IPv4Interface, "192.0.2.1/24"), (IPv6Network, "::/64"), (ZoneInfo, "UTC")]
    values += [kind(*arguments) for kind, *arguments in standard]
    values += [subclass(*each) for each in standard]
    graph(StatehouseSaver(statehouse, serde=serde)).invoke({"note": values}, HONEST)
    loaded = graph(StatehouseSaver(statehouse, serde=serde)).get_state(HONEST).values["note"]
    assert loaded == values
    assert list(map(type, loaded)) == list(map(type, values))


def test_a_class_is_imported_if_need_be_and_a_missing_one_loads_as_in_langgraph(
    statehouse, tmp_path, monkeypatch
):
    (tmp_path / "late_colors.py").write_text("import enum\nColor = enum.Enum('Color', 'RED')")
    monkeypatch.syspath_prepend(tmp_path)
    missing = [*calls_of(__name__, "Renamed", "x"), *calls_of("no_such_module", "Order", "x")]
    plant(statehouse, [call(0, "late_colors", "Color", 1), *missing])
    color, *loaded = graph(StatehouseSaver(statehouse)).get_state(GUEST).values["note"]
    assert color is sys.modules.pop("late_colors").Color.RED
    assert loaded == JsonPlusSerializer().loads_typed(("msgpack", ormsgpack.packb(missing)))


def test_an_allowlist_stays_as_strict_also_under_encryption(statehouse):
    strict = JsonPlusSerializer(allowed_msgpack_modules=[Color])
    graph(StatehouseSaver(statehouse)).invoke({"note": [Color.RED, Point(1)]}, HONEST)
    for serde in (strict, EncryptedSerializer(Reversal(), strict)):
        state = graph(StatehouseSaver(statehouse, serde=serde)).get_state(HONEST)
        assert state.values["note"] == [Color.RED, {"x": 1}]


def test_a_langgraph_that_cannot_be_restricted_is_refused(statehouse, monkeypatch):
    from statehouse.integrations.langgraph._format import default_serde

    default_serde._restricted.cache_clear()
    monkeypatch.delattr(jsonplus, "_create_msgpack_ext_hook")
    with pytest.raises(StatehouseError, match="not supported"):
        StatehouseSaver(statehouse)


def recommended_setting():
    (setting,) = re.findall(r"^LANGGRAPH_\w+=\w+$", (DOCS / "access.md").read_text("utf-8"), re.M)
    assert f"`{setting}`" in (DOCS / "production.md").read_text("utf-8")
    return dict([setting.split("=")])


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_planted_constructor_runs_unless_the_advice_is_followed(
    statehouse, url, tmp_path, follows_advice
):
    marker = tmp_path / "ran"
    plant(statehouse, call(2, "__main__", "Folder", {"name": str(marker)}))

    # LangGraph reads the variable when it is imported, so the application is another process.
    setting = recommended_setting()
    environment = {name: value for name, value in os.environ.items() if name not in setting}
    if follows_advice:
        environment |= setting
    command = [sys.executable, "-P", __file__, url, statehouse.namespace]
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert marker.exists() != follows_advice


def run_application(url, namespace):
    with Statehouse(url, namespace, timeout=TIMEOUT_S) as client:
        graph(StatehouseSaver(client)).get_state(GUEST)
        assert list(StatehouseSaver(client).list(None))

        # Its own state still loads, also with a saver that has cached nothing.
        graph(StatehouseSaver(client)).invoke(
            {"messages": ["hi"], "order": Order(number=7)}, HONEST
        )
        state = graph(StatehouseSaver(client)).get_state(HONEST).values
        assert (state["order"], state["messages"][0].content) == (Order(number=7), "hi")


if __name__ == "__main__":
    run_application(*sys.argv[1:])
