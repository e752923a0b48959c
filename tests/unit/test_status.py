from __future__ import annotations

import pytest
from statehouse_server.status import TRANSITIONS, Event, Phase, can_serve, has_status, next_phase

PHASE_AFTER = {
    Event.BOOTSTRAP: Phase.FORMING,
    Event.JOIN: Phase.JOINING,
    Event.PROMOTE: Phase.SERVING,
    Event.REMOVED: Phase.REMOVED,
}


def test_every_phase_has_a_transition_for_every_event():
    assert set(TRANSITIONS) == set(Phase)
    for phase in Phase:
        assert set(TRANSITIONS[phase]) == set(Event)


@pytest.mark.parametrize("event", Event)
def test_a_failed_node_stays_failed(event):
    assert next_phase(Phase.FAILED, event) is Phase.FAILED


@pytest.mark.parametrize("event", [event for event in Event if event is not Event.FAULT])
def test_a_draining_node_stays_draining(event):
    assert next_phase(Phase.DRAINING, event) is Phase.DRAINING


@pytest.mark.parametrize("phase", Phase)
def test_a_fault_fails_a_node_in_any_phase(phase):
    assert next_phase(phase, Event.FAULT) is Phase.FAILED


@pytest.mark.parametrize("phase", [phase for phase in Phase if phase is not Phase.FAILED])
def test_a_node_in_any_phase_can_be_stopped(phase):
    assert next_phase(phase, Event.STOP) is Phase.DRAINING


@pytest.mark.parametrize("event", list(PHASE_AFTER))
def test_starting_node_follows_consensus(event):
    assert next_phase(Phase.STARTING, event) is PHASE_AFTER[event]


@pytest.mark.parametrize("event", [Event.BOOTSTRAP, Event.JOIN])
def test_a_voter_never_goes_back_to_forming_or_joining(event):
    assert next_phase(Phase.SERVING, event) is Phase.SERVING
    assert next_phase(Phase.REMOVED, event) is Phase.REMOVED


def test_removal_lost_in_an_election_is_reverted():
    assert next_phase(Phase.SERVING, Event.REMOVED) is Phase.REMOVED
    assert next_phase(Phase.REMOVED, Event.PROMOTE) is Phase.SERVING


@pytest.mark.parametrize("phase", Phase)
def test_only_a_serving_node_that_knows_a_leader_is_healthy(phase):
    assert can_serve(phase, leader_known=True) is (phase is Phase.SERVING)
    assert not can_serve(phase, leader_known=False)


def test_status_is_available_while_forming_joining_and_removed():
    with_status = {phase for phase in Phase if has_status(phase)}
    assert with_status == {Phase.FORMING, Phase.JOINING, Phase.SERVING, Phase.REMOVED}
