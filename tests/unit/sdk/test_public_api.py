"""Checks that hold for every public class, method and function."""

import ast
import functools
import inspect
import re
import subprocess
import sys
import typing
from pathlib import Path

import pytest
import statehouse.errors
import statehouse.models

import statehouse

EXPORTS = {
    name: getattr(module, name)
    for module in (statehouse, statehouse.errors, statehouse.models)
    for name in module.__all__
}
CLIENT_CLASSES = [name for name in EXPORTS if f"Async{name.removeprefix('Async')}" in EXPORTS]
V1_METHODS = {
    "begin_transaction",
    "get_state",
    "get_state_at_version",
    "list_keys",
    "replay",
    "replay_events",
    "replay_pretty",
    "scan_prefix",
}


@functools.cache
def definitions_in(file):
    statements = ast.parse(Path(file).read_bytes()).body
    return {statement.name: statement for statement in statements if hasattr(statement, "name")}


def public_methods(cls):
    members = inspect.getmembers(cls, inspect.isfunction)
    return {name: method for name, method in members if not name.startswith("_")}


@pytest.mark.parametrize("name", EXPORTS)
def test_annotations_resolve_at_run_time(name):
    """pydantic, FastAPI and the tool decorators of agent frameworks evaluate annotations."""
    export = EXPORTS[name]
    annotated = [export] if inspect.isfunction(export) or inspect.isclass(export) else []
    if inspect.isclass(export):
        for member_name, member in inspect.getmembers(export):
            function = member.fget if isinstance(member, property) else member
            is_public = member_name == "__init__" or not member_name.startswith("_")
            if is_public and (inspect.isfunction(function) or inspect.ismethod(function)):
                annotated.append(function)
    for item in annotated:
        assert typing.get_type_hints(item).keys() >= inspect.get_annotations(item).keys()


def test_importing_the_package_loads_no_submodule_or_server_dependency():
    code = (
        "import sys, statehouse; print([name for name in sys.modules if name.split('.')[0] in"
        " ('rocksdict', 'pysyncobj', 'click', 'rich', 'statehouse_cluster')"
        " or name.startswith(('statehouse.', 'google.protobuf.struct_pb2.'))])"
    )
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True)
    # That module is a single constant.
    assert loaded.strip() == "['statehouse._shared', 'statehouse._shared.version']"


@pytest.mark.parametrize("name", EXPORTS)
def test_export_and_its_methods_have_docstrings(name):
    export = EXPORTS[name]
    if inspect.isclass(export) or inspect.isfunction(export):
        # `inspect.getdoc` would take a base class's docstring, or the one that a dataclass gets.
        definition = definitions_in(inspect.getsourcefile(export))[export.__name__]
        assert ast.get_docstring(definition)
    for member_name, member in getattr(export, "__dict__", {}).items():
        if inspect.isfunction(member) and not member_name.startswith("_"):
            assert inspect.getdoc(member), member_name


@pytest.mark.parametrize("name", CLIENT_CLASSES)
def test_docstrings_describe_parameters_and_results(name):
    for method in public_methods(EXPORTS[name]).values():
        docstring = inspect.getdoc(method)
        signature = inspect.signature(method)
        arguments = docstring.partition("Args:\n")[2].partition("\n\n")[0]
        documented = re.findall(r"^    \**(\w+): ", arguments, re.MULTILINE)
        assert documented == list(signature.parameters)[1:], method.__qualname__
        has_result = "Returns:" in docstring or "Yields:" in docstring
        assert has_result == (signature.return_annotation not in (None, "None")), (
            method.__qualname__
        )


@pytest.mark.parametrize("name", CLIENT_CLASSES)
def test_only_the_v1_methods_and_transactions_take_a_namespace(name):
    exempt = {*V1_METHODS, "with_options"} if name.endswith("Statehouse") else set()
    for method_name, method in public_methods(EXPORTS[name]).items():
        namespace = inspect.signature(method).parameters.get("namespace")
        if namespace and method_name not in exempt:
            # One transaction can span namespaces.
            assert name.endswith("Transaction"), method.__qualname__
            assert namespace.kind is namespace.KEYWORD_ONLY, method.__qualname__
