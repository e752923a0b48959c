"""The setting that docs/access.md recommends keeps a stored thread from running code."""

import os
import re
import subprocess
import sys
from pathlib import Path

import ormsgpack
import pytest
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import START, MessagesState, StateGraph
from pydantic import BaseModel
from statehouse.integrations.langgraph import StatehouseSaver

from statehouse import Statehouse

DOCS = Path(__file__).parents[5] / "docs"
GUEST = {"configurable": {"thread_id": "guest"}}
HONEST = {"configurable": {"thread_id": "honest"}}


class Order(BaseModel):
    number: int


class State(MessagesState):
    note: str
    order: Order


def graph(saver):
    builder = StateGraph(State).add_node("answer", lambda _: {}).add_edge(START, "answer")
    return builder.compile(checkpointer=saver)


class PlantingSerializer(JsonPlusSerializer):
    """Stores a call of `os.mkdir` in place of the text "PLANT"."""

    def __init__(self, marker):
        super().__init__()
        self._call = ormsgpack.Ext(0, ormsgpack.packb(["os", "mkdir", str(marker)]))

    def dumps_typed(self, value):
        if value == "PLANT":
            return "msgpack", ormsgpack.packb(self._call)
        return super().dumps_typed(value)


def recommended_setting():
    (setting,) = re.findall(r"^LANGGRAPH_\w+=\w+$", (DOCS / "access.md").read_text("utf-8"), re.M)
    assert f"`{setting}`" in (DOCS / "production.md").read_text("utf-8")
    return dict([setting.split("=")])


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_planted_call_runs_unless_the_advice_is_followed(
    statehouse, url, tmp_path, follows_advice
):
    marker = tmp_path / "ran"
    saver = StatehouseSaver(statehouse, serde=PlantingSerializer(marker))
    graph(saver).invoke({"note": "PLANT"}, GUEST)
    if marker.exists():
        marker.rmdir()

    # LangGraph reads the variable when it is imported, so the application is another process.
    setting = recommended_setting()
    environment = {name: value for name, value in os.environ.items() if name not in setting}
    if follows_advice:
        environment |= setting
    command = [sys.executable, "-P", __file__, url, statehouse.namespace]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=200)
    assert result.returncode == 0, result.stderr
    assert marker.exists() != follows_advice


def run_application(url, namespace):
    with Statehouse(url, namespace, timeout=60) as client:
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
