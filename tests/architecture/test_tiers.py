"""The directories that define the test tiers exist, so no move silently changes a tier."""

import pytest

from tests.conftest import CPU_BOUND_DIRECTORIES, EXTENDED_DIRECTORIES, FAST_DIRECTORIES, TESTS


@pytest.mark.parametrize("name", [*FAST_DIRECTORIES, *CPU_BOUND_DIRECTORIES, *EXTENDED_DIRECTORIES])
def test_tier_directory_contains_tests(name):
    assert list((TESTS / name).rglob("test_*.py"))
