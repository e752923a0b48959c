"""LangGraph's default serializer, except that it calls only what its own encoder could have named.

A stored value names a module and an attribute, and LangGraph calls whatever that is. Its strict
mode prevents this, but loads each class that the state's schema lacks as a dict.
"""

import copy
import sys
from collections import deque
from dataclasses import is_dataclass
from datetime import date, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from importlib import import_module
from inspect import signature
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.serde import jsonplus
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.store.base import Item
from langgraph.types import Send

from statehouse.errors import StatehouseError

_ENCODED_BASES: Final = (
    *(Enum, UUID, Decimal, Path, set, frozenset, deque, Send, Item),
    *(date, time, timedelta, timezone, ZoneInfo),
    *(IPv4Address, IPv4Network, IPv6Address, IPv6Network),
)
_ENCODED_BY_METHOD: Final = ("model_dump", "dict", "_asdict", "get_secret_value")
"""How the encoder recognizes Pydantic's models of both versions, named tuples and secrets."""

_DEFAULTS: Final = (
    BaseCheckpointSaver.serde,
    signature(EncryptedSerializer).parameters["serde"].default,
    signature(EncryptedSerializer.from_pycryptodome_aes).parameters["serde"].default,
)
"""The serializers that LangGraph uses if an application chooses none."""


def with_safe_default(serde: Any) -> Any:
    """Return a serializer with ours in place of LangGraph's default, also under encryption.

    One that the application has created stays as it is, and so does the strict mode.

    Raises:
        StatehouseError: This LangGraph cannot be restricted.
    """
    if isinstance(serde, EncryptedSerializer) and hasattr(serde, "serde"):
        inner = with_safe_default(serde.serde)
        if inner is not serde.serde:
            serde = copy.copy(serde)
            serde.serde = inner
        return serde
    is_default = serde is not None and any(serde is each for each in _DEFAULTS)
    return _restricted(serde) if is_default else serde


@cache
def _restricted(default: Any) -> Any:
    try:
        if default._allowed_msgpack_modules is not True:  # noqa: SLF001  # listed in architecture.md
            return default
        allowed: Any = _EncodedClasses()
        hook = jsonplus._create_msgpack_ext_hook(allowed)  # noqa: SLF001  # the same
        return jsonplus.JsonPlusSerializer(__unpack_ext_hook__=hook)
    except (AttributeError, TypeError) as error:
        raise StatehouseError(
            "this version of langgraph-checkpoint is not supported: its serializer cannot be kept"
            " from calling the functions that a thread names. Upgrade Statehouse, or pass"
            " serde=JsonPlusSerializer(allowed_msgpack_modules=[...]) with your classes"
        ) from error


class _EncodedClasses:
    """An allowlist of (module, name). LangGraph asks it about all but its own safe types."""

    def __contains__(self, key: tuple[str, str]) -> bool:
        """Raise if there is no such name, so that LangGraph treats it as any missing class."""
        module, name = key
        found = getattr(sys.modules.get(module), name, None)
        if found is None:
            if "__main__" in module.split(".")[1:]:
                return False  # Importing it would run a program.
            found = getattr(import_module(module), name)
        return isinstance(found, type) and _is_encoded(found)


@lru_cache(maxsize=1024)
def _is_encoded(cls: type) -> bool:
    """Return whether LangGraph's encoder stores the instances of a class under its name."""
    has_method = any(callable(getattr(cls, name, None)) for name in _ENCODED_BY_METHOD)
    return has_method or is_dataclass(cls) or issubclass(cls, _ENCODED_BASES)
