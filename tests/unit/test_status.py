import pytest
from statehouse_server.status import Phase, has_status, next_phase, why_not_ready


@pytest.mark.parametrize("target", Phase)
def test_a_failed_node_stays_failed(target):
    assert next_phase(Phase.FAILED, target) is Phase.FAILED


@pytest.mark.parametrize("target", [target for target in Phase if target is not Phase.FAILED])
def test_a_draining_node_stays_draining(target):
    assert next_phase(Phase.DRAINING, target) is Phase.DRAINING


@pytest.mark.parametrize("phase", Phase)
def test_a_fault_fails_a_node_in_any_phase(phase):
    assert next_phase(phase, Phase.FAILED) is Phase.FAILED


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.FAILED])
def test_a_node_in_any_phase_can_be_stopped(phase):
    assert next_phase(phase, Phase.DRAINING) is Phase.DRAINING


@pytest.mark.parametrize("target", Phase)
def test_starting_node_can_enter_any_phase(target):
    assert next_phase(Phase.STARTING, target) is target


@pytest.mark.parametrize("target", [Phase.FORMING, Phase.JOINING])
def test_a_voter_never_goes_back_to_forming_or_joining(target):
    assert next_phase(Phase.SERVING, target) is Phase.SERVING
    assert next_phase(Phase.REMOVED, target) is Phase.REMOVED


def test_removal_lost_in_an_election_is_reverted():
    assert next_phase(Phase.SERVING, Phase.REMOVED) is Phase.REMOVED
    assert next_phase(Phase.REMOVED, Phase.SERVING) is Phase.SERVING


@pytest.mark.parametrize("phase", Phase)
def test_only_a_serving_node_that_knows_a_leader_is_healthy(phase):
    assert (not why_not_ready(phase, leader_known=True, problem="")) is (phase is Phase.SERVING)
    assert why_not_ready(phase, leader_known=False, problem="")
    assert why_not_ready(phase, leader_known=True, problem="stalled")


def test_status_is_available_while_forming_joining_and_removed():
    with_status = {phase for phase in Phase if has_status(phase)}
    assert with_status == {Phase.FORMING, Phase.JOINING, Phase.SERVING, Phase.REMOVED}
