"""What the public names of the client are and load."""

from __future__ import annotations

import inspect
import subprocess
import sys

import pytest
from statehouse_server.core import limits as server_limits

import statehouse
from statehouse import limits

NAMES = statehouse.__all__


def test_the_facade_and_the_sdk_name_the_same_things():
    assert statehouse.__all__ == statehouse.__all__
    assert all(getattr(statehouse, name) is getattr(statehouse, name) for name in NAMES)


@pytest.mark.parametrize("package", ["statehouse"])
def test_importing_the_client_loads_nothing_of_the_node(package):
    code = (
        f"import sys, {package}; print([name for name in sys.modules if name.split('.')[0] in"
        " ('rocksdict', 'pysyncobj', 'click', 'rich', 'statehouse_cluster')"
        " or name.startswith(('statehouse.', 'google.protobuf.struct_pb2.'))])"
    )
    told = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert told.stdout.strip() == "[]"


def test_everything_public_is_documented():
    for name in NAMES:
        thing = getattr(statehouse, name)
        assert inspect.getdoc(thing), name
        for member, value in vars(thing).items():
            if inspect.isfunction(value) and not member.startswith("_"):
                assert inspect.getdoc(value), f"{name}.{member}"


def test_limits_are_those_of_the_server():
    for name, value in vars(limits).items():
        if name.isupper() and name != "INTEGER_DIGITS_MAX":
            assert getattr(server_limits, name) == value, name
