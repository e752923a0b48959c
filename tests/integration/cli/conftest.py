"""Fixtures of the tests of `statehousectl`."""

import pytest

from tests.helpers.shell import Shell


@pytest.fixture
def ctl(cluster):
    return Shell(cluster)
