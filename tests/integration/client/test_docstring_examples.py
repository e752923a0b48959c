"""Runs the examples in the client's docstrings against a real node."""

import ast
import asyncio
import inspect
import re
import textwrap
from datetime import timedelta
from uuid import uuid4

import pytest

import statehouse
from statehouse import errors, models
from tests.fixtures import nodes

EXPORTS = {
    name: getattr(module, name)
    for module in (statehouse, errors, models)
    for name in module.__all__
}
ASYNC_CLASSES = [name for name in EXPORTS if name.startswith("Async")]
BLOCKING_CLASSES = [name.removeprefix("Async") for name in ASYNC_CLASSES]


def examples(class_names):
    results = []
    for cls in (EXPORTS[name] for name in class_names):
        methods = {name: member for name, member in vars(cls).items() if inspect.isfunction(member)}
        for member in {cls, *methods.values()}:
            blocks = re.findall(r"```python\n(.*?) *```", member.__doc__ or "", re.DOTALL)
            results += [(member.__qualname__, textwrap.dedent(block)) for block in blocks]
    assert results
    return [pytest.param(code, id=name) for name, code in sorted(results)]


server = nodes.server


@pytest.fixture
def scope(server, monkeypatch):
    """The globals of an example. New clients connect to an empty namespace on the server."""
    monkeypatch.setenv("STATEHOUSE_URL", server.url)
    monkeypatch.setenv("STATEHOUSE_NAMESPACE", uuid4().hex)
    monkeypatch.delenv("STATEHOUSE_CREDENTIALS", raising=False)
    return EXPORTS | {"timedelta": timedelta}


@pytest.mark.parametrize("code", examples(BLOCKING_CLASSES))
def test_blocking_example(code, scope):
    with statehouse.Statehouse() as client:
        exec(code, scope | {"client": client})


@pytest.mark.parametrize("code", examples(ASYNC_CLASSES))
def test_asyncio_example(code, scope):
    compiled = compile(code, "<example>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

    async def run():
        async with statehouse.AsyncStatehouse() as client:
            await eval(compiled, scope | {"client": client})

    asyncio.run(run())
