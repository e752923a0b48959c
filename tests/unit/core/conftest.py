"""Fixtures of the tests of the state machine."""

from tests.fixtures import stores

store = stores.in_memory
writer = stores.writer
