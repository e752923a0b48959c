"""Only markers decide which tiers a test is in."""

import pytest

from tests import conftest


@pytest.mark.parametrize("name", [*conftest.FAST_DIRECTORIES, *conftest.LINUX_DIRECTORIES])
def test_named_directory_contains_tests(name):
    assert list((conftest.TESTS / name).rglob("test_*.py"))


@pytest.mark.parametrize(
    "tiers",
    [
        ("default", "ci"),
        pytest.param(("extended", "full"), marks=pytest.mark.extended),
        pytest.param(("extended", "full"), marks=pytest.mark.slow),
        pytest.param(("extended", "ci"), marks=[pytest.mark.slow, pytest.mark.ci]),
        pytest.param(("default", "ci"), marks=[pytest.mark.extended, pytest.mark.essential]),
    ],
    ids="-".join,
)
def test_markers_choose_the_tiers(tiers, fresh_cluster, request):
    assert conftest._tiers(request.node) == tiers


def test_test_files_name_their_own_markers():
    """A run skips files by their text, so it would miss a marker that a helper supplies."""
    tier_markers = {*conftest.EXTENDED_MARKERS, "essential", "ci"}
    for path in conftest.TESTS.rglob("*.py"):
        if not path.match("test_*.py") and not path.match("*_tests.py"):
            assert tier_markers.isdisjoint(conftest._markers_named(path.read_text("utf-8"))), path


@pytest.mark.parametrize(
    ("source", "tiers"),
    [
        ("def test(): ...", {"default", "ci"}),
        ("@pytest.mark.slow", {"default", "ci", "extended", "full"}),
        ("pytestmark = [pytest.mark.linux, pytest.mark.slow]", {"extended", "full"}),
        ("pytestmark = pytest.mark.slow\n@pytest.mark.ci", {"ci", "extended", "full"}),
        (
            "pytestmark = pytest.mark.slow\n@pytest.mark.essential",
            {"default", "ci", "extended", "full"},
        ),
    ],
)
def test_a_file_is_imported_for_every_tier_that_it_could_have_tests_of(source, tiers):
    for tier in ("default", "extended", "ci", "full"):
        assert conftest._may_have_tests_of(tier, source) == (tier in tiers)
