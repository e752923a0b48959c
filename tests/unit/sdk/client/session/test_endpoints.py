"""Node selection: the presumed leader, then round robin, with failed nodes last."""

from collections import Counter

from statehouse._client.session.endpoints import (
    AVOID_AFTER_TIMEOUT_S,
    AVOID_FIRST_S,
    AVOID_MAX_S,
    FORWARDING_PATIENCE_S,
    READS_PER_NODE,
    REROUTE_AFTER_FAILURES,
    SKIP_READS_S,
    Endpoints,
)
from statehouse._client.transport import routes


def choose(endpoints, now_s=0.0, *, leader=True):
    return endpoints.choose(now_s, leader=leader)[0]


def test_nodes_are_tried_round_robin_without_a_leader():
    endpoints = Endpoints(["a", "b", "c"])
    assert [choose(endpoints) for _ in range(4)] == ["a", "b", "c", "a"]


def test_leader_is_preferred_except_for_stale_reads():
    endpoints = Endpoints(["a", "b"])
    endpoints.succeeded("b", as_leader=True)
    assert [choose(endpoints) for _ in range(3)] == ["b", "b", "b"]
    assert choose(endpoints, leader=False) == "a"


def test_stale_reads_stay_with_one_node_until_it_fails():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.succeeded("a", as_leader=True)
    choose(endpoints)
    assert [choose(endpoints, leader=False) for _ in range(3)] == ["b", "b", "b"]
    endpoints.failed("b", 0.0)
    assert [choose(endpoints, leader=False) for _ in range(3)] == ["c", "c", "c"]
    endpoints.redirected("c", "", 0)
    assert choose(endpoints, leader=False) == "a"


def test_overloaded_leader_is_kept_and_stale_reads_move():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.succeeded("a", as_leader=True)
    assert [choose(endpoints), choose(endpoints, leader=False)] == ["a", "b"]
    endpoints.overloaded("a")
    endpoints.overloaded("b")
    assert [choose(endpoints), choose(endpoints, leader=False)] == ["a", "c"]


def test_hint_to_an_unknown_node_is_followed():
    endpoints = Endpoints(["a"])
    endpoints.redirected("a", "z", 3)
    assert choose(endpoints) == "z"
    assert endpoints.addresses == ("a", "z")


def test_hint_from_an_older_term_is_ignored():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.redirected("a", "b", 5)
    endpoints.redirected("c", "a", 4)
    assert endpoints.leader == "b"
    endpoints.redirected("c", "a", 6)
    assert endpoints.leader == "a"


def test_hint_from_a_node_to_itself_is_ignored():
    endpoints = Endpoints(["a", "b"])
    endpoints.redirected("a", "a", 5)
    assert endpoints.leader == ""


def test_leader_that_rejects_a_call_is_dropped():
    endpoints = Endpoints(["a", "b"])
    endpoints.succeeded("a", as_leader=True)
    endpoints.redirected("a", "", 0)
    assert endpoints.leader == ""


def test_failed_node_backs_off_exponentially_while_others_are_tried():
    endpoints = Endpoints(["a", "b"])
    now_s, backoffs = 0.0, []
    for _ in range(8):
        endpoints.failed("a", now_s)
        assert choose(endpoints, now_s) == "b"
        backoff_s = endpoints._nodes["a"].avoid_until_s - now_s
        backoffs.append(backoff_s)
        now_s += backoff_s
    assert backoffs[0] == AVOID_FIRST_S
    assert backoffs == sorted(backoffs)
    assert max(backoffs) <= AVOID_MAX_S + 1e-9
    assert choose(endpoints, now_s) == "a"


def test_many_calls_failing_at_once_count_as_one_failure():
    endpoints = Endpoints(["a"])
    for _ in range(64):
        endpoints.failed("a", 0.0)
    assert endpoints.choose(0.0) == ("a", AVOID_FIRST_S)


def test_waits_for_the_earliest_node_when_all_are_in_backoff():
    endpoints = Endpoints(["a", "b"])
    endpoints.failed("a", 0.0)
    endpoints.failed("b", 0.05)
    assert endpoints.choose(0.05)[0] == "a"
    assert 0 < endpoints.choose(0.05)[1] <= AVOID_FIRST_S


def test_hint_does_not_override_backoff():
    endpoints = Endpoints(["a", "b"])
    endpoints.failed("b", 0.0)
    endpoints.redirected("a", "b", 3)
    assert choose(endpoints, 0.0) == "a"


def test_hints_to_an_unresponsive_leader_are_not_followed():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.succeeded("a", as_leader=True)
    endpoints.failed("a", 0.0, timed_out=True)
    for now_s in (0.0, 0.3, 0.9 * AVOID_AFTER_TIMEOUT_S):
        assert choose(endpoints, now_s) == "b"
        endpoints.redirected("b", "a", 3)
        assert choose(endpoints, now_s) == "c"
        endpoints.redirected("c", "a", 3)
    assert choose(endpoints, AVOID_AFTER_TIMEOUT_S) == "a"


def test_backoff_after_repeated_timeouts_grows_to_a_bound():
    endpoints = Endpoints(["a", "b"])
    now_s, backoffs = 0.0, []
    for _ in range(8):
        endpoints.failed("a", now_s, timed_out=True)
        backoffs.append(endpoints._nodes["a"].avoid_until_s - now_s)
        now_s += backoffs[-1]
    assert backoffs[0] == AVOID_AFTER_TIMEOUT_S
    assert backoffs == sorted(backoffs)
    assert abs(backoffs[-1] - AVOID_MAX_S) < 1e-9


def test_only_node_is_retried_soon_after_a_timeout():
    endpoints = Endpoints(["a"])
    endpoints.failed("a", 0.0, timed_out=True)
    assert endpoints.choose(0.0) == ("a", AVOID_FIRST_S)


def test_response_resets_backoff():
    endpoints = Endpoints(["a"])
    endpoints.failed("a", 0.0)
    endpoints.succeeded("a", as_leader=True)
    assert endpoints.choose(0.0) == ("a", 0.0)
    assert endpoints.contacted


def test_discovered_nodes_are_replaced_and_configured_ones_kept():
    endpoints = Endpoints(["given"])
    endpoints.set_members(["x", "y", ""])
    assert endpoints.addresses == ("given", "x", "y")
    endpoints.redirected("x", "y", 1)
    endpoints.set_members(["x"])
    assert endpoints.addresses == ("given", "x")
    assert choose(endpoints) in ("given", "x")


def test_report_about_a_removed_node_is_harmless():
    endpoints = Endpoints(["a"])
    endpoints.failed("gone", 0.0)
    endpoints.succeeded("gone", as_leader=False)
    assert endpoints.addresses == ("a",)


def behind_a_balancer():
    endpoints = Endpoints(["lb"])
    endpoints.set_members(["n1", "n2", "n3"])
    endpoints.redirected("lb", "n1", 1)
    assert choose(endpoints) == "n1"
    endpoints.failed("n1", 0.0)
    return endpoints


def test_one_unreachable_advertised_address_switches_to_forwarding():
    endpoints = behind_a_balancer()
    assert choose(endpoints) == "leader via lb"
    assert choose(endpoints, leader=False) == "lb"
    endpoints.failed("leader via lb", 0.0, timed_out=True)
    assert endpoints.choose(0.0) == ("leader via lb", AVOID_FIRST_S)


def test_members_are_tried_again_if_the_balancer_keeps_failing():
    endpoints = behind_a_balancer()
    for attempt in range(REROUTE_AFTER_FAILURES):
        endpoints.failed("lb", 10.0 * attempt)
    assert choose(endpoints, 10.0 * attempt, leader=False) in endpoints.members


def test_forwarding_ends_when_the_leader_is_reached_even_if_a_forwarded_response_follows():
    endpoints = behind_a_balancer()
    endpoints.reached_leader("n2")
    endpoints.succeeded("leader via lb", as_leader=True)
    assert endpoints.confirmed_leader == choose(endpoints) == "n2"


def test_redirect_from_a_release_that_cannot_forward_is_followed():
    endpoints = behind_a_balancer()
    endpoints.redirected("leader via lb", "n2", 2)
    assert choose(endpoints) == "n2"


def test_redirect_to_the_same_address_switches_to_forwarding():
    endpoints = Endpoints(["localhost:50051"])
    endpoints.redirected("localhost:50051", "localhost:50051", 1)
    assert choose(endpoints) == "leader via localhost:50051"


def test_leader_that_only_followers_reach_is_called_through_them():
    endpoints = Endpoints(["a", "b"])
    for attempt in range(REROUTE_AFTER_FAILURES):
        assert not endpoints.is_forwarding
        endpoints.failed("a", 10.0 * attempt)
        endpoints.redirected("b", "a", 1)
    assert choose(endpoints, 10.0 * attempt) == "leader via b"


class TestReaders:
    def turns(self, endpoints, now_s=0.0):
        """Count how many reads each node is chosen for."""
        return Counter(endpoints.next_reader(now_s, lambda: 0.5) for _ in range(6 * READS_PER_NODE))

    def test_configured_nodes_take_equal_turns_from_a_random_start(self):
        endpoints = Endpoints(["a", "b", "c"])
        endpoints.set_members(["a", "b", "c", "advertised"])
        turns = self.turns(endpoints)
        assert turns == dict.fromkeys("abc", 2 * READS_PER_NODE)
        assert next(iter(turns)) == "b"

    def test_follower_is_chosen_once_the_leader_is_known_and_again_after_its_back_off(self):
        endpoints = Endpoints(["a", "b"])
        assert endpoints.next_follower(0.0, lambda: 0.5) == ""
        endpoints.succeeded("a", as_leader=True)
        assert endpoints.next_follower(0.0, lambda: 0.5) == "b"
        endpoints.skip_reader("b", 0.0)
        assert endpoints.next_follower(SKIP_READS_S - 1, lambda: 0.5) == ""
        assert endpoints.next_follower(SKIP_READS_S, lambda: 0.5) == "b"

    def test_node_that_failed_is_skipped_for_a_while(self):
        endpoints = Endpoints(["a", "b"])
        endpoints.skip_reader("a", 0.0)
        assert set(self.turns(endpoints)) == {"b"}
        endpoints.skip_reader("b", 0.0)
        assert set(self.turns(endpoints)) == {""}
        assert set(self.turns(endpoints, SKIP_READS_S)) == {"a", "b"}


def reject_forwarded_call(endpoints, now_s):
    """Respond as a node that was removed, waits to be added, or knows no leader."""
    route = choose(endpoints, now_s)
    assert route == routes.to_leader("lb")
    endpoints.redirected(route, "", 0)
    endpoints.not_served(route, now_s)


def test_other_members_are_tried_if_the_forwarding_node_serves_only_stale_reads():
    endpoints = behind_a_balancer()
    for now_s in (10.0, 10.0 + FORWARDING_PATIENCE_S):
        reject_forwarded_call(endpoints, now_s)
        endpoints.succeeded("lb", as_leader=False)
    assert choose(endpoints, now_s, leader=False) in endpoints.configured
    tried = {routes.address_of(choose(endpoints, now_s)) for _ in range(4)}
    assert tried == {"lb", *endpoints.members}


def test_elections_do_not_send_a_client_to_unreachable_addresses():
    endpoints = behind_a_balancer()
    for start_s in (10.0, 20.0):
        for attempt in range(100):
            reject_forwarded_call(endpoints, start_s + FORWARDING_PATIENCE_S * attempt / 100)
        # A conflict, for example.
        endpoints.succeeded(routes.to_leader("lb"), as_leader=False)
