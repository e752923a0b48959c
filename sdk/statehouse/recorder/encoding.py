"""Encodes the arguments and results of tools as plain JSON, and notes what the encoding loses.

Unlike the converter, it accepts every value and masks secrets. Its output must not change,
because replays compare it with old recordings. Type names are only compared, never imported.
"""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from json import dumps
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

import msgspec

from statehouse._values import converter
from statehouse.recorder.digests import PLACEHOLDER, Digests
from statehouse.recorder.redaction import without_credentials

_JSON_TYPES: Final = frozenset({type(None), bool, int, float, str, list, tuple, dict})
_MSGSPEC_SCALARS: Final = (bytes, bytearray, memoryview, date, time, timedelta, Decimal, UUID)
_TEXT_SCALARS: Final = (
    *(PurePath, Fraction, complex, range),
    *(IPv4Address, IPv4Network, IPv6Address, IPv6Network),
)
_PYDANTIC_URL_MODULES: Final = ("pydantic.networks", "pydantic_core")


class Encoder:
    """Encodes values, and collects what is needed to compare them exactly.

    Attributes:
        types: By path, the type of each value that is not JSON itself.
        opaque: By path, the type of each value that could not be represented.
        placeholders: The placeholders that the values already contained.
        has_secret: Whether a value of a secret type, such as SecretStr, was masked.
    """

    def __init__(self, digests: Digests) -> None:
        self._digests = digests
        self.types: dict[str, str] = {}
        self.opaque: dict[str, str] = {}
        self.placeholders: set[str] = set()
        self.has_secret = False
        self._unserialized_fields: list[Any] = []

    def encode(self, value: Any, path: str) -> Any:
        """Return the value as JSON. Never raises: recording must not break the application."""
        inner = Encoder(self._digests)
        try:
            encoded = inner._encode(value, path)
        except Exception:  # A reference cycle, or the value's own code raised.
            return self._opaque(value, path)
        self.types |= inner.types
        self._merge_from(inner)
        return encoded

    def encode_argument(self, value: Any, path: str) -> Any:
        """Like `encode`, and adds a digest of its unserialized Pydantic fields to `types`.

        One digest covers the whole argument, because each takes tens of milliseconds.
        """
        encoded = self.encode(value, path)
        if self._unserialized_fields:
            hide = self._digests.placeholder
            digest = hide(without_credentials(self._unserialized_fields, hide))
            self.types[path] = f"{type(value).__qualname__} {digest}"
            self._unserialized_fields = []
        return encoded

    def _merge_from(self, inner: Encoder) -> None:
        self.opaque |= inner.opaque
        self.placeholders |= inner.placeholders
        self.has_secret |= inner.has_secret
        self._unserialized_fields += inner._unserialized_fields

    def _encode(self, value: Any, path: str) -> Any:
        if type(value) not in _JSON_TYPES:
            self.types[path] = type(value).__qualname__
        if isinstance(value, Enum):
            type_name = self.types[path]
            encoded = self._encode(value.value, path)
            self.types[path] = type_name
            return encoded
        if isinstance(value, float) and not math.isfinite(value):
            self.types[path] = "float"
            return str(value)
        if isinstance(value, str):
            self.placeholders.update(PLACEHOLDER.findall(value))
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, Mapping):
            return self._mapping(value, path)
        if isinstance(value, set | frozenset):
            value = sorted(value, key=lambda item: dumps(Encoder(self._digests).encode(item, "")))
        if isinstance(value, list | tuple | deque):
            return [self._encode(item, f"{path}[{index}]") for index, item in enumerate(value)]
        return self._object(value, path)

    def _object(self, value: Any, path: str) -> Any:
        value_type = type(value)
        if hooks := converter.hooks_for(value_type):
            encoded = self._encode(hooks.encode(value), path)
            self.types[path] = value_type.__qualname__
            return encoded
        if isinstance(value, _MSGSPEC_SCALARS):
            try:
                return msgspec.to_builtins(value)
            except TypeError:  # A subclass, such as the Timestamp of pandas.
                return value.isoformat() if isinstance(value, date | time) else str(value)
        if isinstance(value, _TEXT_SCALARS) or value_type.__module__.startswith(
            _PYDANTIC_URL_MODULES
        ):
            return str(value)
        if hasattr(value_type, "get_secret_value"):
            self.has_secret = True
            return self._digests.placeholder(self._encode(value.get_secret_value(), path))
        if hasattr(value_type, "model_dump"):
            return self._model(value, path)
        if (names := _field_names(value_type)) is not None:
            return self._mapping({name: getattr(value, name) for name in names}, path)
        return self._opaque(value, path)

    def _mapping(self, mapping: Mapping[Any, Any], path: str) -> Any:
        fields = {}
        for key, item in mapping.items():
            name = key
            if type(key) is not str:
                key_encoder = Encoder(self._digests)
                encoded = key_encoder.encode(key, "")
                name = str(encoded) if isinstance(encoded, str) else dumps(encoded)
                key_path = f"{_field_path(path, name)}.(key)"
                self.types[key_path] = (
                    " ".join(key_encoder.types.values()) or type(key).__qualname__
                )
                if key_encoder.opaque:
                    self._opaque(key, key_path)
            fields[name] = self._encode(item, _field_path(path, name))
        return fields if len(fields) == len(mapping) else self._opaque(mapping, path)

    def _model(self, model: Any, path: str) -> Any:
        """A Pydantic model is stored as it serializes itself, which may mask or omit fields."""
        dumped = Encoder(self._digests)._encode(model.model_dump(mode="json"), path)
        extra = getattr(model, "__pydantic_extra__", None) or {}
        private = getattr(model, "__pydantic_private__", None) or {}
        inner = Encoder(self._digests)
        fields = inner._encode({**vars(model), **extra, **private}, path)
        self._merge_from(inner)
        if fields == dumped:
            self.types |= inner.types
        else:
            self._unserialized_fields.append([path, fields, sorted(inner.types.items())])
        return dumped

    def _opaque(self, value: Any, path: str) -> str:
        self.opaque[path] = type(value).__qualname__
        return f"<{type(value).__qualname__}>"


def _field_names(value_type: type[Any]) -> list[str] | None:
    """The fields of a dataclass, an attrs class or a msgspec struct."""
    if hasattr(value_type, "__attrs_attrs__"):
        return [field.name for field in value_type.__attrs_attrs__]
    if issubclass(value_type, msgspec.Struct):
        return list(value_type.__struct_fields__)
    if dataclasses.is_dataclass(value_type):
        return [field.name for field in dataclasses.fields(value_type)]
    return None


def _field_path(path: str, name: str) -> str:
    return f"{path}.{name}" if name.isidentifier() else f"{path}[{dumps(name)}]"
