"""A pytest plugin with which parallel workers take turns at importing each test file.

They all collect the same files in the same order. On a fresh checkout, each would otherwise
rewrite and compile a file and its imports at the same moment, instead of loading the first one's
bytecode. tests/conftest.py and scripts/conformance load the plugin.
"""

import sys
from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    is_worker = hasattr(collector.config, "workerinput")
    if sys.platform == "win32" or not (is_worker and isinstance(collector, pytest.Module)):
        return (yield)
    import fcntl

    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)
