"""Builds the commands that messages suggest. Pasted, they act on what the message is about.

Code that has a client takes its `tooling.target`. Other code calls `command`, for the target that
the running command or page has set.
"""

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

_DEFAULT_NAMESPACE: Final = "default"


class Target(NamedTuple):
    """A cluster and a namespace, as the user named them. It never holds a secret.

    Attributes:
        url: The endpoints or the directory, if they were given.
        credentials: The path of the credentials file, if it was given.
        namespace: The namespace. None for a command that has none.
    """

    url: str | None = None
    credentials: str | None = None
    namespace: str | None = None

    def command(self, name: str, *arguments: object, options: Sequence[object] = ()) -> str:
        """Return a command line for a POSIX shell.

        Args:
            name: The command, such as "cursor delete".
            *arguments: Its positional arguments, which may be any text.
            options: Its options and their values.
        """
        values, flags = list(map(str, arguments)), list(map(str, options))
        looks_like_option = any(value.startswith("-") for value in values)
        words = [*flags, "--", *values] if looks_like_option else [*values, *flags]
        return " ".join(["statehousectl", *self._options(), name, *map(_quoted, words)])

    def _options(self) -> Iterator[str]:
        for name, value in zip(self._fields, self, strict=True):
            inherited = os.environ.get(f"STATEHOUSE_{name.upper()}", "").strip()  # noqa: TID251
            if name == "namespace":
                # Another shell may lack the variable, and would then act on the default.
                is_implied = value == _DEFAULT_NAMESPACE and inherited in ("", value)
            else:
                is_implied = value == inherited
            if value is not None and not is_implied:
                yield f"--{name}{'=' if value.startswith('-') else ' '}{_quoted(value)}"


_NO_TARGET: Final = Target()
_current: Final[ContextVar[Target]] = ContextVar("target", default=_NO_TARGET)


@contextmanager
def about(target: Target) -> Iterator[None]:
    """Set the target of the commands that are suggested in this block."""
    token = _current.set(target)
    try:
        yield
    finally:
        _current.reset(token)


def command(
    name: str, *arguments: object, options: Sequence[object] = (), namespace: str | None = None
) -> str:
    """Like `Target.command`, for the current target, or for another namespace in its cluster."""
    target = _current.get()
    if namespace is not None:
        target = target._replace(namespace=namespace)
    return target.command(name, *arguments, options=options)


def cluster_command(name: str, *arguments: object, options: Sequence[object] = ()) -> str:
    """Like `command`, for one that has no namespace."""
    return _current.get()._replace(namespace=None).command(name, *arguments, options=options)


def _quoted(word: str) -> str:
    if word.isprintable():
        return shlex.quote(word)
    # A terminal must not get a control character, and escaping it afterwards would change the name.
    data = word.encode(errors="surrogateescape")
    return "$'" + "".join(chr(b) if bytes([b]).isalnum() else f"\\x{b:02x}" for b in data) + "'"
