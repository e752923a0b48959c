"""Each integration reads and continues the data that it wrote at commit 868b382c."""

import pytest

from tests.compat.level_5_data import expected, unpack
from tests.frameworks.level_5_data import INTEGRATIONS
from tests.helpers.shifted_node import ShiftedNode


@pytest.fixture(scope="module")
def upgraded_node(tmp_path_factory):
    with ShiftedNode(tmp_path_factory.mktemp("level-5")) as node:
        unpack(node.directory)
        node.start()
        yield node


@pytest.mark.parametrize("kind", INTEGRATIONS)
async def test_old_data_reads_the_same_and_can_be_continued(kind, upgraded_node):
    before = expected("integrations")[kind.__name__]
    async with kind.connected(upgraded_node.url) as integration:
        assert await integration.results() == before
        await integration.resume(before)
