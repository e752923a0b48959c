"""`eventually` hides neither a timeout nor an error."""

import pytest

from tests.helpers.waiting import TIMEOUT_S, eventually


def test_timeout_reports_the_condition_and_its_last_value():
    with pytest.raises(AssertionError, match=r"a leader did not hold within 0 s; last: None"):
        eventually(lambda: None, timeout_s=0, description="a leader")


def test_other_exceptions_propagate():
    with pytest.raises(KeyError):
        eventually(lambda: {}["missing"])


def test_no_helper_gives_up_before_pytest_does(pytestconfig):
    assert float(pytestconfig.getini("timeout")) == TIMEOUT_S
    assert (
        f'"--timeout={TIMEOUT_S:g}"' in (pytestconfig.rootpath / "scripts/conformance").read_text()
    )
