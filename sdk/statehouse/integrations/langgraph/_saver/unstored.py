"""Names the values of a run that no checkpoint stores, so that `rerun_steps` can ask for them."""

from typing import Any, Final

from statehouse.integrations.langgraph._runtime import context
from statehouse.integrations.langgraph._saver.users.run_users import uuid_users_in

CONFIG: Final = "config."
CONTEXT: Final = "context"

# Each task's result has the names, and listings read only its first bytes.
_NAMES_MAX: Final = 16
NAME_CHARS_MAX: Final = 48


def unstored_names(config: Any) -> list[str]:
    """Return the `UNSTORED` of a task's writes. A context without fields is just `context`."""
    settings = context.settings_of(config)
    names = sorted(
        f"{CONFIG}{name}"
        for name in context.own_settings(config)
        if not _is_in_metadata(name, settings.get(name)) and name not in uuid_users_in(config, {})
    )[:_NAMES_MAX]
    if (given := context.context_of(config)) is not None:
        fields = context.field_names(given)[:_NAMES_MAX]
        names += [f"{CONTEXT}.{name}" for name in fields] or [CONTEXT]
    return [name[:NAME_CHARS_MAX].encode(errors="replace").decode() for name in names]


def _is_in_metadata(name: str, value: object) -> bool:
    """Return whether LangGraph copies a setting to the metadata of a checkpoint."""
    return isinstance(value, str | int | float) and not name.startswith("__")
