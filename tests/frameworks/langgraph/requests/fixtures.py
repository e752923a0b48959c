"""Fixtures of the tests of recorded model requests."""

import pytest
from statehouse.integrations.langgraph import StatehouseSaver

from tests.frameworks.langgraph.requests.logging_provider import LoggingProvider
from tests.frameworks.support.model_requests_support import explain


@pytest.fixture
def saver(statehouse):
    return StatehouseSaver(statehouse, record_requests=True)


@pytest.fixture
def server():
    with LoggingProvider() as server:
        yield server


@pytest.fixture
def follow(capsys):
    return lambda words="Harlow": explain(capsys, "t", "--text", words)
