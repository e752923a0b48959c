"""Changes environment variables for a while, in a process where gRPC's threads are running."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager


@contextmanager
def environment_with(variables: Mapping[str, str]) -> Iterator[None]:
    """Set these variables, and afterwards undo every change to the environment.

    Use it instead of `mock.patch.dict(os.environ)`, which ends by clearing the environment and
    filling it again. The C library then moves the list of variables, and a thread of gRPC that is
    in `getenv` at that moment crashes the process.
    """
    original = dict(os.environ)
    try:
        _change_to({**original, **variables})
        yield
    finally:
        _change_to(original)


def _change_to(wanted: Mapping[str, str]) -> None:
    for name in os.environ.keys() - wanted.keys():
        del os.environ[name]
    for name, value in wanted.items():
        if os.environ.get(name) != value:
            os.environ[name] = value
