"""`eventually` hides neither a timeout nor an error."""

import pytest

from tests.helpers.waiting import eventually


def test_timeout_reports_the_condition_and_its_last_value():
    with pytest.raises(AssertionError, match=r"a leader did not hold within 0 s; last: None"):
        eventually(lambda: None, timeout_s=0, description="a leader")


def test_other_exceptions_propagate():
    with pytest.raises(KeyError):
        eventually(lambda: {}["missing"])
