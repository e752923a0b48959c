"""Exports a package's adapters lazily, so that its decoder imports without the framework."""

from collections.abc import Callable
from contextlib import nullcontext
from importlib import import_module

from statehouse._shared.extras import requires_extra


def lazy_exports(package: str, extra: str | None, **modules: str) -> Callable[[str], object]:
    """Return a package's `__getattr__`, given the module that defines each exported name."""

    def get(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        with requires_extra(extra) if extra else nullcontext():
            return getattr(import_module(f"{package}.{modules[name]}"), name)

    return get
