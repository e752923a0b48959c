"""Leaves some cases of a parametrized test to a longer run. See docs/testing.md."""

from collections.abc import Iterable

import pytest


def slow(values: Iterable[object]) -> list[object]:
    """Mark the values of one parameter as slow."""
    return [pytest.param(value, marks=pytest.mark.slow) for value in values]


def extended(values: Iterable[object]) -> list[object]:
    """Mark the values of one parameter, so that they are not among the core tests."""
    return [pytest.param(value, marks=pytest.mark.extended) for value in values]
