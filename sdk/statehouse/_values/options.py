"""The error for a keyword argument that a method of the client does not have."""

import inspect
import traceback
from typing import Any, Final

_PUBLIC_PACKAGES: Final = (
    "statehouse._client.aio.",
    "statehouse._client.blocking.",
    "statehouse.integrations.",
)
_PRECONDITION_ADVICE: Final = "; a precondition belongs to a transaction's write, such as tx.put()"
_ADVICE: Final = {
    "namespace": "; use with_options(namespace=...)",
    **dict.fromkeys(("if_version", "if_absent", "if_unchanged_since"), _PRECONDITION_ADVICE),
}


class _Omitted:
    def __repr__(self) -> str:
        return "<omitted>"


OMITTED: Final[Any] = _Omitted()
"""The default of an argument for which None is most likely a value that was not found."""


def unknown_option_error(name: str) -> TypeError:
    """Return the error that Python would raise if the method listed its options one by one."""
    advice = _ADVICE.get(name, "")
    return TypeError(f"{called_method()} got an unexpected keyword argument {name!r}{advice}")


def called_method() -> str:
    """Return the nearest public method that took `**options`, such as `Statehouse.put()`.

    Dozens of methods pass their options to a few shared checks. Looking at the stack when a check
    fails spares each of them from passing its own name at every call.
    """
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        code, module = frame.f_code, frame.f_globals.get("__name__", "")
        is_public = module.startswith(_PUBLIC_PACKAGES) and not code.co_name.startswith("_")
        if is_public and code.co_flags & inspect.CO_VARKEYWORDS:
            return f"{code.co_qualname}()"
    return "this method"
