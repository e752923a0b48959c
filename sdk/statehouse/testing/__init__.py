"""Run real nodes on this machine for tests. Requires the `statehouse-server` package.

`Server` is one temporary node; `LocalCluster` has several nodes and can inject failures. The names
are imported lazily, because pytest loads this package's plugin at every start.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from statehouse.testing.local_cluster import LocalCluster
    from statehouse.testing.node import Node, NodeReport
    from statehouse.testing.processes import ClusterError
    from statehouse.testing.server import Server

__all__ = ["ClusterError", "LocalCluster", "Node", "NodeReport", "Server"]

if not TYPE_CHECKING:
    _MODULES = {
        "ClusterError": "processes",
        "LocalCluster": "local_cluster",
        "Node": "node",
        "NodeReport": "node",
        "Server": "server",
    }

    def __getattr__(name: str) -> object:
        if name in _MODULES:
            module = import_module(f"statehouse.testing.{_MODULES[name]}")
            return globals().setdefault(name, getattr(module, name))
        raise AttributeError(f"module 'statehouse.testing' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
