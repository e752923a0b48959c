"""Describes the public Python API for interfaces.py, with one line for each fact.

Annotations, and members that other packages define, are left out: they depend on the versions of
Python and of those packages.
"""

import dis
import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import Unpack, get_args, get_origin

_MODULES = [
    f"statehouse{suffix}"
    for suffix in (
        *("", ".errors", ".groups", ".models", ".conversations", ".forgetting", ".provenance"),
        *(".testing", ".integrations.chat", ".integrations.langgraph"),
    )
]
"""The public modules that can be imported with what `scripts/test` installs."""

_INTERNAL = {"TooLargeError.for_limit"}
"""Members of results and errors that have no underscore only because our other modules use them."""

_CONSTRUCTED = {
    *("Statehouse", "Chat", "StatehouseSaver", "StatehouseStore", "ModelJudge"),
    *("Embedder", "LocalCluster", "Server"),
    *("Get", "Grant", "Head", "LeaseToken", "Quota", "Scan"),
}
"""The classes that programs call. The others are results, which may gain a required field."""
_PROTOCOLS = {
    f"__{name}__"
    for name in ("aenter", "aiter", "anext", "contains", "enter", "getitem", "iter", "len", "next")
}


def describe() -> Iterator[str]:
    for module_name in _MODULES:
        module = import_module(module_name)
        for name in module.__all__:
            yield from describe_object(f"python {module_name}.{name}", getattr(module, name))


def describe_object(name, value) -> Iterator[str]:
    yield name
    if inspect.isclass(value):
        yield from _class(name, value)
    elif inspect.isroutine(value):
        yield from _function(name, value)


def _is_public(cls, member) -> bool:
    owner = cls.__name__.removeprefix("Async")
    return member[0] != "_" and f"{owner}.{member}" not in _INTERNAL


def _class(name, cls) -> Iterator[str]:
    if cls.__name__.removeprefix("Async") in _CONSTRUCTED:
        yield from _function(name, cls)
    if issubclass(cls, Exception):
        bases = (base.__name__ for base in cls.__mro__[1:] if issubclass(base, Exception))
        yield from (f"{name} is caught as {base}" for base in bases if base[0] != "_")
    for member in _members(cls):
        if member in _PROTOCOLS:
            yield f"{name}.{member}"
        elif _is_public(cls, member):
            value = getattr(cls, member, None)
            if inspect.isfunction(value) or inspect.ismethod(value):
                yield from _function(f"{name}.{member}", value)
            else:
                yield f"{name}.{member}: attribute"


def _members(cls) -> Iterator[str]:
    package = cls.__module__.partition(".")[0]
    for base in cls.__mro__:
        if base.__module__.partition(".")[0] != package:
            continue
        yield from (*vars(base), *inspect.get_annotations(base))
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            instructions = dis.get_instructions(constructor)
            yield from (item.argval for item in instructions if item.opname == "STORE_ATTR")


def _function(name, function) -> Iterator[str]:
    yield f"{name}: {'async ' * inspect.iscoroutinefunction(function)}callable"
    parameters = inspect.signature(function).parameters.values()
    for position, parameter in enumerate(item for item in parameters if item.name != "self"):
        if parameter.kind is parameter.VAR_POSITIONAL:
            yield f"{name} takes * from {position}"
        elif parameter.kind is parameter.VAR_KEYWORD:
            yield from (f"{name} takes {key}" for key in _keywords(function, parameter.annotation))
        else:
            if parameter.kind is not parameter.POSITIONAL_ONLY:
                yield f"{name} takes {parameter.name}"
            if parameter.kind is not parameter.KEYWORD_ONLY:
                yield f"{name} takes {parameter.name} at {position}"
            if parameter.default is parameter.empty:
                yield f"{name} requires {parameter.name}"
            elif isinstance(parameter.default, str | bytes | int | float | tuple | None):
                yield f"{name} defaults {parameter.name} to {parameter.default!r}"


def _keywords(function, annotation) -> set[str]:
    """Return the names that `**options` accepts."""
    if isinstance(annotation, str):
        annotation = eval(annotation, vars(inspect.getmodule(function)))
    if get_origin(annotation) is not Unpack:
        return {"**"}
    (options,) = get_args(annotation)
    return options.__required_keys__ | options.__optional_keys__
