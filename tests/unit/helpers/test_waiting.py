"""`eventually` neither gives up early nor hides errors."""

import pytest
from statehouse.errors import NoLeaderError

from tests.helpers.waiting import eventually


def test_the_first_truthy_value_is_returned():
    results = iter([None, 0, "", "there"])
    assert eventually(lambda: next(results)) == "there"


def test_a_failing_assertion_means_not_yet():
    results = iter([1, 2, 3])

    def is_three() -> bool:
        assert next(results) == 3
        return True

    assert eventually(is_three)


def test_a_cluster_without_a_leader_means_not_yet():
    results = iter([None, "there"])

    def read() -> str:
        if result := next(results):
            return result
        raise NoLeaderError("an election")

    assert eventually(read) == "there"


def test_timeout_reports_the_condition_and_its_last_value():
    with pytest.raises(AssertionError, match=r"a leader did not hold within 0 s; last: none yet"):
        eventually(lambda: Falsy(), timeout_s=0, description="a leader")


def test_other_exceptions_propagate():
    with pytest.raises(KeyError):
        eventually(lambda: {}["missing"])


class Falsy:
    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "none yet"
