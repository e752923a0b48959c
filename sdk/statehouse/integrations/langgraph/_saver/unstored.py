"""Names the values of a run that no checkpoint stores, so that `rerun_steps` can ask for them."""

from collections.abc import Iterable
from typing import Any, Final

from statehouse.integrations.langgraph._runtime import context
from statehouse.integrations.langgraph._saver.users.run_users import uuid_users_in

_CONFIG: Final = "config."
_CONTEXT: Final = "context"
MORE: Final = "..."
"""Stands for the names that did not fit."""

# Each task's result has the names, and listings read only its first bytes.
_NAMES_MAX: Final = 16
_NAME_CHARS_MAX: Final = 48


def unstored_names(config: Any) -> list[str]:
    """Return the `UNSTORED` of a task's writes. A context of mere defaults is just `context`."""
    settings = context.settings_of(config)
    names = sorted(
        f"{_CONFIG}{name}"
        for name in context.own_settings(config)
        if not _is_in_metadata(name, settings.get(name)) and name not in uuid_users_in(config, {})
    )
    names = _first_of(names)
    if (given := context.context_of(config)) is not None:
        defaults = context.fields_at_default(given)
        fields = [name for name in context.field_names(given) if name not in defaults]
        names += _first_of(_context_names(fields)) or [_CONTEXT]
    return list(map(_storable, names))


def missing_names(recorded: Iterable[str], settings: Iterable[str], given: object) -> list[str]:
    """Return which of a task's `UNSTORED` a run with these settings and this context lacks."""
    names = [f"{_CONFIG}{name}" for name in settings]
    if given is not None:
        names += [_CONTEXT, *_context_names(context.field_names(given))]
    present = {MORE, *map(_storable, names)}
    return [name for name in recorded if name not in present]


def defaulted_names(recorded: Iterable[str], given: object) -> list[str]:
    """Return which of a task's `UNSTORED` this context leaves at their defaults."""
    defaults = set(map(_storable, _context_names(context.fields_at_default(given))))
    return [name for name in recorded if name in defaults]


def _first_of(names: list[str]) -> list[str]:
    return names if len(names) <= _NAMES_MAX else [*names[:_NAMES_MAX], MORE]


def _context_names(fields: Iterable[str]) -> list[str]:
    return [f"{_CONTEXT}.{name}" for name in fields]


def _storable(name: str) -> str:
    return name[:_NAME_CHARS_MAX].encode(errors="replace").decode()


def _is_in_metadata(name: str, value: object) -> bool:
    """Return whether LangGraph copies a setting to the metadata of a checkpoint."""
    return isinstance(value, str | int | float) and not name.startswith("__")
