"""Skips tests whose prerequisites are missing, except in CI, where they fail."""

import functools
import os
from importlib.util import find_spec
from pathlib import Path

import pytest


def skip_if(reason: str) -> None:
    """Skip the test if `reason` is not empty, or fail it if CI is set."""
    if not reason:
        return
    if os.environ.get("CI"):
        pytest.fail(f"CI has to run this test, but {reason}")
    pytest.skip(reason)


def skip_without(packages: list[str], *, command: str) -> None:
    """Skip the test unless all `packages` are installed. `command` installs them and runs it."""
    if missing := _missing(packages):
        skip_if(f"this environment lacks {', '.join(missing)}: run {command}")


def needs_all_frameworks(item: pytest.Item) -> bool:
    """Whether a test needs packages that only the environment of scripts/conformance has."""
    uses_postgres = {"postgres", "pgvector"} & set(getattr(item, "fixturenames", ()))
    return bool(uses_postgres or item.get_closest_marker("all_frameworks"))


def skip_file_without(
    packages: list[str], path: Path, parent: pytest.Collector, *, command: str
) -> pytest.Module | None:
    """Skip a test file without importing it, unless all `packages` are installed.

    Return the result from the hook `pytest_pycollect_makemodule`. `command` installs the packages
    and runs the file.
    """
    if not _missing(packages):
        return None

    class SkippedFile(pytest.Module):
        def collect(self):
            skip_without(packages, command=command)

    return SkippedFile.from_parent(parent, path=path)


def _missing(packages: list[str]) -> list[str]:
    return [package for package in packages if not _is_installed(package)]


@functools.cache
def _is_installed(package: str) -> bool:
    return find_spec(package) is not None
