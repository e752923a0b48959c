"""The next node: the presumed leader, else all in turn, those that failed last."""

from __future__ import annotations

from statehouse._session.endpoints import (
    AVOID_AFTER_TIMEOUT_S,
    AVOID_FIRST_S,
    AVOID_MAX_S,
    Endpoints,
)


def choose(endpoints, now_s=0.0, *, leader=True):
    return endpoints.choose(now_s, leader=leader)[0]


def test_without_a_leader_nodes_are_asked_in_turn():
    endpoints = Endpoints(["a", "b", "c"])
    assert [choose(endpoints) for _ in range(4)] == ["a", "b", "c", "a"]


def test_the_leader_is_asked_again_and_again_but_not_for_stale_reads():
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


def test_a_leader_with_too_much_to_do_still_leads_and_other_reads_go_elsewhere():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.succeeded("a", as_leader=True)
    assert [choose(endpoints), choose(endpoints, leader=False)] == ["a", "b"]
    endpoints.overloaded("a")
    endpoints.overloaded("b")
    assert [choose(endpoints), choose(endpoints, leader=False)] == ["a", "c"]


def test_a_hint_is_followed_even_to_a_node_not_known():
    endpoints = Endpoints(["a"])
    endpoints.redirected("a", "z", 3)
    assert choose(endpoints) == "z"
    assert endpoints.addresses == ("a", "z")


def test_a_hint_of_an_older_term_is_ignored():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.redirected("a", "b", 5)
    endpoints.redirected("c", "a", 4)
    assert endpoints.leader == "b"
    endpoints.redirected("c", "a", 6)
    assert endpoints.leader == "a"


def test_a_hint_of_a_node_to_itself_is_no_hint():
    endpoints = Endpoints(["a", "b"])
    endpoints.redirected("a", "a", 5)
    assert endpoints.leader == ""


def test_a_leader_that_refuses_is_believed_no_more():
    endpoints = Endpoints(["a", "b"])
    endpoints.succeeded("a", as_leader=True)
    endpoints.redirected("a", "", 0)
    assert endpoints.leader == ""


def test_a_failed_node_backoffs_longer_each_time_and_others_are_asked():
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


def test_when_all_rest_the_first_to_wake_is_waited_for():
    endpoints = Endpoints(["a", "b"])
    endpoints.failed("a", 0.0)
    endpoints.failed("b", 0.05)
    assert endpoints.choose(0.05)[0] == "a"
    assert 0 < endpoints.choose(0.05)[1] <= AVOID_FIRST_S


def test_a_resting_leader_named_by_a_hint_is_not_hammered():
    endpoints = Endpoints(["a", "b"])
    endpoints.failed("b", 0.0)
    endpoints.redirected("a", "b", 3)
    assert choose(endpoints, 0.0) == "a"


def test_followers_that_still_name_a_silent_leader_do_not_send_anybody_back_to_it():
    endpoints = Endpoints(["a", "b", "c"])
    endpoints.succeeded("a", as_leader=True)
    endpoints.failed("a", 0.0, timed_out=True)
    for now_s in (0.0, 0.3, 0.9 * AVOID_AFTER_TIMEOUT_S):
        assert choose(endpoints, now_s) == "b"
        endpoints.redirected("b", "a", 3)
        assert choose(endpoints, now_s) == "c"
        endpoints.redirected("c", "a", 3)
    assert choose(endpoints, AVOID_AFTER_TIMEOUT_S) == "a"


def test_a_node_silent_again_and_again_backoffs_longer_but_not_for_ever():
    endpoints = Endpoints(["a", "b"])
    now_s, backoffs = 0.0, []
    for _ in range(8):
        endpoints.failed("a", now_s, timed_out=True)
        backoffs.append(endpoints._nodes["a"].avoid_until_s - now_s)
        now_s += backoffs[-1]
    assert backoffs[0] == AVOID_AFTER_TIMEOUT_S
    assert backoffs == sorted(backoffs)
    assert abs(backoffs[-1] - AVOID_MAX_S) < 1e-9


def test_where_nobody_else_can_be_asked_a_silent_node_is_asked_again_soon():
    endpoints = Endpoints(["a"])
    endpoints.failed("a", 0.0, timed_out=True)
    assert endpoints.choose(0.0) == ("a", AVOID_FIRST_S)


def test_an_answer_ends_a_rest():
    endpoints = Endpoints(["a"])
    endpoints.failed("a", 0.0)
    endpoints.succeeded("a", as_leader=True)
    assert endpoints.choose(0.0) == ("a", 0.0)
    assert endpoints.contacted


def test_learned_nodes_replace_each_other_but_never_those_given():
    endpoints = Endpoints(["given"])
    endpoints.set_members(["x", "y", ""])
    assert endpoints.addresses == ("given", "x", "y")
    endpoints.redirected("x", "y", 1)
    endpoints.set_members(["x"])
    assert endpoints.addresses == ("given", "x")
    assert choose(endpoints) in ("given", "x")


def test_news_of_a_node_that_is_gone_is_harmless():
    endpoints = Endpoints(["a"])
    endpoints.failed("gone", 0.0)
    endpoints.succeeded("gone", as_leader=False)
    assert endpoints.addresses == ("a",)
