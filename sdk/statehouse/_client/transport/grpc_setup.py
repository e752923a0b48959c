"""Configures gRPC's fork handling and gevent support before the first channel is opened."""

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Final

_FORK_SUPPORT_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"

_lock: Final = threading.Lock()
_is_started = False
_is_gevent_initialized = False


def has_gevent() -> bool:
    """Return whether gevent has replaced threads with greenlets in this process."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@contextmanager
def opening_channel() -> Iterator[None]:
    """Wrap the creation of a channel. gRPC reads its settings when the first one is created.

    gRPC's fork handlers restart its threads in every forked child, where they can abort the child
    before it calls exec. They are turned off, unless the user has decided otherwise. The variable
    is removed afterwards, so that child processes do not inherit it.
    """
    global _is_started, _is_gevent_initialized
    environment = os.environ  # noqa: TID251  # gRPC has no other interface for this
    with _lock:
        if has_gevent() and not _is_gevent_initialized:
            # Otherwise gRPC's polling blocks all greenlets.
            import_module("grpc.experimental.gevent").init_gevent()
            _is_gevent_initialized = True
        if _is_started or _FORK_SUPPORT_VARIABLE in environment:
            yield
            return
        environment[_FORK_SUPPORT_VARIABLE] = "0"
        try:
            yield
            _is_started = True
        finally:
            del environment[_FORK_SUPPORT_VARIABLE]
