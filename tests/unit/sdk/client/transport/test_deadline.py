"""A deadline is extended after a stall of the client, and only then."""

from statehouse._client.transport.deadline import EXTENSION_S_MAX, LATENESS_S, Deadline


def test_a_punctual_client_gets_no_extension():
    deadline = Deadline(0.0, 30.0)
    assert not deadline.extend_if_stalled(30.0 + LATENESS_S / 2)
    assert deadline.at_s == 30.0


def test_the_extension_is_at_most_the_timeout():
    assert Deadline(0.0, 30.0).time_left_s(100.0) == EXTENSION_S_MAX
    assert Deadline(0.0, 2.0).time_left_s(100.0) == 2.0


def test_an_early_stall_does_not_shorten_the_deadline():
    deadline = Deadline(0.0, 30.0)
    assert deadline.extend_if_stalled(3.0, due_s=1.0)
    assert deadline.at_s == 30.0


def test_a_client_that_always_lags_gives_up():
    deadline = Deadline(0.0, 30.0)
    extended = [deadline.extend_if_stalled(deadline.at_s + 0.5) for _ in range(4)]
    assert extended == [True, True, True, False]
