"""A pytest plugin that runs the preloaders, and forks the nodes of `statehouse.testing`."""

import pytest
from statehouse.testing import processes

from tests.helpers import forking
from tests.helpers.platforms import IS_LINUX


def pytest_configure(config):
    config.addinivalue_line("markers", "cold_start: its processes are executed, and not forked")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    forking.is_enabled = IS_LINUX and not item.get_closest_marker("cold_start")


@pytest.fixture(scope="session", autouse=True)
def _preloaders():
    with forking.preloaders(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes, "create_process", forking.start)
        yield


@pytest.fixture
def commands(monkeypatch):
    """Put this environment's `python` and the commands of Statehouse on the PATH."""
    for name, value in forking.shell_variables().items():
        monkeypatch.setenv(name, value)
