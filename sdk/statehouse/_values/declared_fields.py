"""Finds what a type, such as a dataclass or a Pydantic model, declares for a field of its JSON."""

from collections.abc import Iterator, Mapping
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from statehouse._values.converter import validator_for


def is_text_field(hint: Any, path: str) -> bool:
    """Return whether a type allows only a `str`, or None, in a field or at a dotted path.

    Raises:
        InvalidRequestError: The type is not supported.
    """
    if hint is None:
        return False
    validator_for(hint)
    hints = list(_alternatives(hint))
    if path == "value" and all(map(_is_text, hints)):  # The one field of JSON that is no object.
        return True
    for name in path.split("."):
        fields = [_field_of(each, name) for each in hints]
        hints = [each for field in fields for each in _alternatives(field)]
    return bool(hints) and all(map(_is_text, hints))


def _alternatives(hint: Any) -> Iterator[Any]:
    """Yield the members of a union, without None, and without what only wraps a type."""
    origin = get_origin(hint)
    if origin in (Union, UnionType):
        for member in get_args(hint):
            yield from _alternatives(member)
    elif origin is Annotated:
        yield from _alternatives(get_args(hint)[0])
    elif origin is Literal:
        yield from (type(value) for value in get_args(hint) if value is not None)
    elif hasattr(hint, "__supertype__"):  # A NewType.
        yield from _alternatives(hint.__supertype__)
    elif hasattr(hint, "__value__"):  # A `type` statement.
        yield from _alternatives(hint.__value__)
    elif getattr(hint, "__pydantic_root_model__", False):
        yield from _alternatives(_field_of(hint, "root"))
    elif hint not in (None, NoneType, msgspec.UnsetType):
        yield hint


def _field_of(hint: Any, name: str) -> Any:
    """Return the type of a field, or None if there is no such field."""
    cls, arguments = get_origin(hint) or hint, get_args(hint)
    if not isinstance(cls, type):
        return None
    if issubclass(cls, Mapping) and len(arguments) == 2 and not hasattr(cls, "__total__"):
        return arguments[1]
    if issubclass(cls, msgspec.Struct):
        return {field.encode_name: field.type for field in msgspec.structs.fields(hint)}.get(name)
    if hasattr(cls, "__pydantic_fields__"):
        field = cls.__pydantic_fields__.get(name)
        return field and field.annotation
    declared = get_type_hints(cls).get(name)
    for parameter, argument in zip(getattr(cls, "__parameters__", ()), arguments, strict=False):
        if declared is parameter:
            return argument
    return declared


def _is_text(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, str)
