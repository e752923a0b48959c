"""Only one module of each language uses the private keys of LangGraph's configs."""

import re
from pathlib import Path

import pytest

SDK = Path(__file__).parents[2] / "sdk"
PRIVATE = re.compile(
    r"__pregel_\w+|checkpoint_map|CONFIG_KEY_\w+|(?<![.\w])langgraph(?:\.\w+)*\._\w+"
)
IN_STORED_DATA = {"__pregel_pull", "__pregel_push", "__pregel_tasks"}


@pytest.mark.parametrize(
    ("sources", "allowed"),
    [("statehouse/**/*.py", "context.py"), ("typescript/src/**/*.ts", "provenance.ts")],
)
def test_one_module_uses_langgraphs_private_keys(sources, allowed):
    users = [
        path.name
        for path in SDK.glob(sources)
        if set(PRIVATE.findall(path.read_text("utf-8"))) - IN_STORED_DATA
    ]
    assert users == [allowed]
