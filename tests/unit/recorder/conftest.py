"""A real node on which runs are recorded."""

from __future__ import annotations

import pytest
from statehouse.testing import Server


@pytest.fixture(scope="module")
def server():
    with Server() as server:
        yield server


@pytest.fixture(scope="module")
def client(server):
    with server.client() as client:
        yield client
