"""A cluster survives its own administration, whatever the order, and what people do by mistake."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.life import steps, walk

# The shortest text that holds four things in each of their 24 orders.
EVERY_ORDER = "123412314231243121342132413214321"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_members_come_and_go_in_every_order_of_four_changes(tmp_path: Path) -> None:
    changes = [steps.CHANGES[int(place) - 1] for place in EVERY_ORDER]
    assert len(walk.live(tmp_path, iter(changes), Random(1))) == len(changes)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_what_people_do_to_nodes_and_disks_harms_no_cluster(tmp_path: Path) -> None:
    done = [steps.remove_and_stop, steps.remove_the_dead]
    done += [each for trouble in steps.TROUBLE for each in (trouble, steps.replace)]
    walk.live(tmp_path, iter(done), Random(2))
