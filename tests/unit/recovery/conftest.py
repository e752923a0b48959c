"""The fixture `world`."""

import pytest

from tests.unit.recovery.world import World


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    yield world
    for store in world.stores:
        store.close()
