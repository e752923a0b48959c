"""The rules that assign tests to tiers, and the paths that they name."""

import pytest

from tests import conftest

DIRECTORIES = (
    *conftest.FAST_DIRECTORIES,
    *conftest.CPU_BOUND_DIRECTORIES,
    *conftest.EXTENDED_DIRECTORIES,
    *conftest.END_TO_END_DIRECTORIES,
)


@pytest.mark.parametrize("name", DIRECTORIES)
def test_tier_directory_contains_tests(name):
    assert list((conftest.TESTS / name).rglob("test_*.py"))


def test_tier_files_exist():
    for path in (*conftest.COSTLY_UNIT_TESTS, *conftest.DEFAULT_END_TO_END_FILES):
        assert (conftest.TESTS / path).is_file()


@pytest.mark.parametrize(
    "tier", ["default", "extended", pytest.param("default", marks=pytest.mark.essential)]
)
def test_later_cases_with_a_fixture_are_extended(tier, request):
    assert conftest._tiers(request.node) == (tier,)


def test_starting_a_cluster_is_extended(fresh_cluster, request):
    assert conftest._tiers(request.node) == ("extended",)
