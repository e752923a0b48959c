"""Lets objects discard what they share with the parent process after a fork."""

import os
import weakref
from typing import Final, Protocol


class ForkAware(Protocol):
    def after_fork(self) -> None:
        """Runs in the child, which has only one thread at that time."""


_registered: Final[weakref.WeakSet[ForkAware]] = weakref.WeakSet()


def register(instance: ForkAware) -> None:
    """Call `instance.after_fork()` in each child that is forked during its lifetime."""
    _registered.add(instance)


def _notify() -> None:
    for instance in list(_registered):
        instance.after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_notify)
