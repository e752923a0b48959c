"""Converts typed values to plain JSON and back. See docs/sdk/typed-values.md.

msgspec converts every type except Pydantic's, which convert themselves. Pydantic is imported only
when the application passes one of its types. The JSON never names a class: the reader supplies it.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar, get_args, overload

import msgspec

from statehouse.errors import InvalidRequestError, TypeMismatchError

Value = TypeVar("Value")
Default = TypeVar("Default")

Steps = tuple[object, ...]
"""A location inside a value: field names and list indexes."""

_PYDANTIC_VERSION_MIN: Final = (2, 11)
"""The first release that can validate a model by field name regardless of its configuration."""
_SECRET_MASK: Final = "**********"
"""How Pydantic serializes a secret."""


class ConversionError(Exception):
    """A typed value has no exact JSON form. Callers raise it as an `InvalidValueError`."""

    def __init__(self, problem: str, steps: Steps = ()) -> None:
        super().__init__(problem)
        self.steps = steps


class Hooks(NamedTuple):
    """The functions that convert a registered type."""

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


_registry: dict[type[Any], Hooks] = {Path: Hooks(str, Path)}


def register_type(
    cls: type[Value], *, encode: Callable[[Value], Any], decode: Callable[[Any], Value]
) -> None:
    """Make a class and its subclasses storable, for all clients and the recorder in this process.

    Args:
        cls: A class that is not supported already.
        encode: Returns a storable value for an instance.
        decode: Rebuilds an instance from that value's JSON form.

    Raises:
        InvalidRequestError: The class has a built-in conversion, which cannot be replaced.
    """
    if _is_pydantic(cls) or not isinstance(
        msgspec.inspect.type_info(cls), msgspec.inspect.CustomType
    ):
        raise InvalidRequestError(
            f"{_name_of(cls)} is already supported, and its conversion cannot be replaced"
        )
    _registry[cls] = Hooks(encode, decode)


def hooks_for(cls: type[Any]) -> Hooks | None:
    """Return the hooks that were registered for a class or for its nearest base class."""
    return next((_registry[base] for base in cls.__mro__ if base in _registry), None)


@overload
def convert(value: Any, type: type[Value]) -> Value: ...
@overload
def convert(value: Any, type: Any) -> Any: ...
def convert(value: Any, type: Any) -> Any:
    """Validate a value that was read, as `get(type=...)` does. Use it for scans and history.

    Args:
        value: A JSON value or bytes, such as `StateResult.value`.
        type: A class or a type expression, such as `Order` or `list[Order]`.

    Returns:
        An instance of the type.

    Raises:
        TypeMismatchError: The value is not valid for the type.
        InvalidRequestError: The type is not supported.
    """
    return from_json(value, type, "the value")


def from_json(value: Any, hint: Any, subject: str) -> Any:
    """Like `convert`, but a hint of None means no conversion. `subject` begins the error."""
    if hint is None:
        return value
    validate = validator_for(hint)
    try:
        return validate(value)
    except Exception as error:  # Validators and hooks are the application's code.
        raise TypeMismatchError(f"{subject} is not a valid {_name_of(hint)}: {error}") from error


def validator_for(hint: Any) -> Callable[[Any], Any]:
    """Return the function that converts JSON to this type.

    Raises:
        InvalidRequestError: The type is not supported.
    """
    try:
        return _cached_validator(hint) if _is_hashable(hint) else _new_validator(hint)
    except (TypeError, NameError, RuntimeError) as error:
        raise InvalidRequestError(f"type={_name_of(hint)} is not supported: {error}") from error


def to_json(value: Any) -> Any:
    """Convert a typed value to dicts, lists and scalars. Sets are sorted.

    Raises:
        ConversionError: The type is not supported, or its JSON form would lose data.
    """
    try:
        if _is_pydantic(type(value)):
            converted = _encode_custom_type(value)
        else:
            converted = msgspec.to_builtins(value, str_keys=True, enc_hook=_encode_custom_type)
        _check_and_normalize(value, converted, ())
    except ConversionError:
        raise
    except Exception as error:  # Serializers and hooks are the application's code.
        raise ConversionError(f"{_name_of(type(value))} cannot be encoded: {error}") from error
    return converted


def _new_validator(hint: Any) -> Callable[[Any], Any]:
    if _mentions_pydantic(hint):
        adapter = _pydantic_adapter(hint)
        # From JSON text, a strict model accepts a string for a datetime or a list for a tuple.
        return lambda value: adapter.validate_json(json.dumps(value), by_name=True)
    msgspec.json.Decoder(hint)  # Rejects an unsupported type before there is a value.
    return partial(msgspec.convert, type=hint, str_keys=True, dec_hook=_decode_custom_type)


_cached_validator: Final = lru_cache(maxsize=512)(_new_validator)


def _is_hashable(hint: Any) -> bool:
    try:
        hash(hint)
    except TypeError:
        return False
    return True


def _encode_custom_type(value: Any) -> Any:
    cls: Any = type(value)
    if hooks := hooks_for(cls):
        return to_json(hooks.encode(value))
    if not _is_pydantic(cls):
        raise ConversionError(
            f"{cls.__module__}.{cls.__qualname__} is not a supported type; convert it, or call"
            " statehouse.register_type"
        )
    # Field names, because a field's aliases for reading and for writing may differ.
    return _cached_pydantic_adapter(cls).dump_python(
        value, mode="json", by_alias=False, round_trip=True, warnings=False, fallback=to_json
    )


def _decode_custom_type(hint: Any, value: Any) -> Any:
    if _mentions_pydantic(hint):
        return validator_for(hint)(value)
    if isinstance(hint, type) and (hooks := hooks_for(hint)):
        return hooks.decode(value)
    raise TypeError(f"{_name_of(hint)} is not a supported type; call statehouse.register_type")


def _is_pydantic(cls: Any) -> bool:
    return hasattr(cls, "__get_pydantic_core_schema__") or hasattr(cls, "__pydantic_validator__")


def _mentions_pydantic(hint: Any, aliases: tuple[Any, ...] = ()) -> bool:
    if _is_pydantic(hint) or type(hint).__module__.startswith(("pydantic", "annotated_types")):
        return True
    parts = get_args(hint)
    if hasattr(hint, "__value__") and hint not in aliases:  # A `type` statement; may be recursive.
        parts, aliases = (*parts, hint.__value__), (*aliases, hint)
    return any(_mentions_pydantic(part, aliases) for part in parts)


def _pydantic_adapter(hint: Any) -> Any:
    import pydantic

    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _PYDANTIC_VERSION_MIN:
        raise TypeError(f"Pydantic {pydantic.VERSION} is too old; install 2.11 or newer")
    return pydantic.TypeAdapter(hint)


_cached_pydantic_adapter: Final = lru_cache(maxsize=512)(_pydantic_adapter)


def _name_of(hint: Any) -> str:
    return hint.__qualname__ if isinstance(hint, type) else repr(hint)


def _check_and_normalize(original: Any, converted: Any, steps: Steps) -> None:
    """Reject what the libraries lose silently, and sort sets so that equal values encode alike."""
    if original is converted:
        return
    if getattr(type(original), "__pydantic_root_model__", False):
        original = original.root
    if problem := _describe_data_loss(original, converted):
        raise ConversionError(problem, steps)
    for step, original_part, converted_part in _parts(original, converted):
        _check_and_normalize(original_part, converted_part, (*steps, step))
    if isinstance(original, set | frozenset) and isinstance(converted, list):
        converted.sort(key=json.dumps)


def _describe_data_loss(original: Any, converted: Any) -> str | None:
    if converted == _SECRET_MASK and hasattr(original, "get_secret_value"):
        return (
            f"a {type(original).__name__} would be stored as asterisks; exclude the field, or"
            " reveal it in a field serializer, which stores it in history as plain text"
        )
    if converted is None and isinstance(original, float) and not math.isfinite(original):
        return f"{original!r} is not JSON; store None or a string instead"
    offset = original.utcoffset() if isinstance(original, datetime) else None
    if offset and offset.total_seconds() % 60:
        return "its UTC offset is not a whole number of minutes; convert it to UTC"
    if not isinstance(converted, dict):
        return None
    if isinstance(original, Mapping):
        has_converted_keys = not all(isinstance(key, str) for key in original)
        if has_converted_keys and len(converted) < len(original):
            return "two of its keys are equal as strings"
    elif base := _truncated_to(type(original), converted):
        return (
            f"a {type(original).__name__} would be stored with only the fields of {base.__name__};"
            " annotate the field with the subclass, a union or SerializeAsAny"
        )
    return None


def _truncated_to(cls: type[Any], converted: dict[str, Any]) -> type[Any] | None:
    """Return the base class whose schema Pydantic used for a model that has more fields."""
    if not hasattr(cls, "__pydantic_fields__") or _stored_fields(cls) <= converted.keys():
        return None
    bases = (base for base in cls.__mro__[1:] if getattr(base, "__pydantic_fields__", None))
    return next((base for base in bases if _stored_fields(base) == converted.keys()), None)


def _stored_fields(model: type[Any]) -> set[str]:
    return {
        name
        for name, field in model.__pydantic_fields__.items()
        if not (field.exclude or getattr(field, "exclude_if", None))
    }


def _parts(original: Any, converted: Any) -> Iterator[tuple[object, Any, Any]]:
    """Pair the parts of a value with their JSON forms, unless a serializer changed its shape."""
    if isinstance(converted, list | tuple):
        if isinstance(original, msgspec.Struct):
            is_tagged = original.__struct_config__.tag is not None
            original = (None,) * is_tagged + msgspec.structs.astuple(original)
        if isinstance(original, list | tuple | deque | set | frozenset):
            yield from zip(range(len(converted)), original, converted, strict=False)
    elif isinstance(converted, dict):
        if isinstance(original, Mapping):
            yield from zip(converted, original.values(), converted.values(), strict=False)
        else:
            fields = _fields_of(original)
            yield from (
                (name, fields[name], converted[name]) for name in converted if name in fields
            )


def _fields_of(value: Any) -> dict[str, Any]:
    """Return an object's fields under their names in JSON."""
    cls = type(value)
    if isinstance(value, msgspec.Struct):
        return dict(zip(cls.__struct_encode_fields__, msgspec.structs.astuple(value), strict=True))
    if dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__"):
        fields = getattr(cls, "__attrs_attrs__", None) or dataclasses.fields(cls)
        return {field.name: getattr(value, field.name, None) for field in fields}
    return (
        vars(value) | (value.__pydantic_extra__ or {}) if hasattr(cls, "__pydantic_extra__") else {}
    )
