"""A cluster survives membership changes in any order, and operator mistakes."""

from pathlib import Path
from random import Random

import pytest

from tests.administration import steps, walk
from tests.administration.deployment import Deployment

# The shortest superpermutation of four symbols: it contains all 24 orders.
EVERY_ORDER = "123412314231243121342132413214321"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_cluster_survives_every_order_of_four_membership_changes(tmp_path: Path) -> None:
    changes = [steps.CHANGES[int(digit) - 1] for digit in EVERY_ORDER]
    assert len(walk.run_steps(tmp_path, iter(changes), Random(1))) == len(changes)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_cluster_survives_restarts_and_operator_mistakes(tmp_path: Path) -> None:
    plan = [steps.remove_and_stop, steps.remove_crashed_member]
    plan += [step for disruption in steps.DISRUPTIONS for step in (disruption, steps.replace)]
    walk.run_steps(tmp_path, iter(plan), Random(2))


def test_a_clone_never_gets_the_machine_of_a_member(tmp_path: Path) -> None:
    deployment = Deployment(tmp_path)
    deployment.members["n1"] = deployment.node("n1", machine=1)
    first_clone = deployment.node("n1")
    assert (first_clone.machine, deployment.free_machine(others=[first_clone])) == (0, 2)
