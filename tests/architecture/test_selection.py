"""A renamed file must not silently drop out of a set of tests."""

import re
import subprocess
import sys

import pytest

from tests.conftest import EMBEDDED_FILES, LINUX_DIRECTORIES, TESTS

ROOT = TESTS.parent


def test_every_core_path_exists(pytestconfig):
    """An entry of `testpaths` that matches nothing is ignored by pytest."""
    assert [path for path in pytestconfig.getini("testpaths") if not any(ROOT.glob(path))] == []


def test_the_core_tests_of_frameworks_import_without_the_other_frameworks(pytestconfig):
    """The short CI set runs them only in the environment of scripts/conformance."""
    paths = [path for path in pytestconfig.getini("testpaths") if "/frameworks/" in path]
    assert paths
    imports = [f"import {path.removesuffix('.py').replace('/', '.')}" for path in paths]
    subprocess.run([sys.executable, "-c", "\n".join(imports)], cwd=ROOT, check=True)


def test_every_embedded_file_exists():
    assert [path for path in EMBEDDED_FILES if not path.exists()] == []


@pytest.mark.parametrize("name", LINUX_DIRECTORIES)
def test_named_directory_contains_tests(name):
    assert any((TESTS / name).rglob("test_*.py"))


def test_only_files_that_pytest_collects_define_tests():
    others = [path for path in TESTS.rglob("*.py") if not path.match("test_*.py")]
    for path in others:
        lines = path.read_text("utf-8").splitlines()
        has_tests = any(line.startswith(("def test_", "async def test_")) for line in lines)
        assert not has_tests, f"{path} never runs: name it test_*.py"


def test_only_test_files_apply_the_serial_marker():
    """.ci/run finds the serial tests by searching their files for the marker."""
    others = [path for path in TESTS.rglob("*.py") if not path.match("test_*.py")]
    assert [path for path in others if re.search(r"mark\.serial", path.read_text("utf-8"))] == []


def test_conformance_rejects_an_unknown_name_among_known_ones():
    command = [sys.executable, ROOT / "scripts/conformance", "prices", "misspelled"]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 2
    assert "there are no tests for misspelled" in result.stderr
