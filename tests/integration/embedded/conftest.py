"""Fixtures of the tests of embedded mode."""

import pytest


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "agent-data"
