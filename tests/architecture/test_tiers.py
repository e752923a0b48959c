"""Only markers decide whether a test is in the default or the extended tier."""

import pytest

from tests import conftest


@pytest.mark.parametrize("name", [*conftest.FAST_DIRECTORIES, *conftest.LINUX_DIRECTORIES])
def test_named_directory_contains_tests(name):
    assert list((conftest.TESTS / name).rglob("test_*.py"))


@pytest.mark.parametrize(
    "tier",
    [
        "default",
        pytest.param("extended", marks=pytest.mark.extended),
        pytest.param("extended", marks=pytest.mark.slow),
        pytest.param("default", marks=[pytest.mark.extended, pytest.mark.essential]),
    ],
)
def test_markers_choose_the_tier(tier, fresh_cluster, request):
    assert conftest._tiers(request.node) == (tier,)
