"""Resolving points in history, and the errors for invalid ones."""

import pytest
from statehouse_proto.v2 import common_pb2
from statehouse_server.core.errors import Reason, RequestError
from statehouse_server.core.query_results import LabelRow
from statehouse_server.rpc.services import point_resolution
from statehouse_server.rpc.services.point_resolution import LabelScope

SCOPE = LabelScope("ns", "a")
NO_SCOPE = LabelScope("", "")
NOW_US = 10_000


class FakeView:
    """Commits 1 to 3 at 1000, 2000 and 3000 us; labels of agent a."""

    def __init__(self, count=3, labels=(("before", 2),)):
        self.commit_ts = count
        self.committed_at_us = 1000 * count
        self.first_committed_at_us = 1000 if count else None
        self._labels = dict(labels)

    def resolve_time(self, time_us, *, first=False):
        return min(max(time_us, 0) // 1000, self.commit_ts)

    def undated_time_problem(self, time_us, now_us):
        return ""

    def label(self, namespace, agent_id, name):
        return self._labels.get(name) if (namespace, agent_id) == SCOPE else None

    def labels(self, namespace, agent_id):
        if (namespace, agent_id) == SCOPE:
            for name, commit_ts in sorted(self._labels.items()):
                yield LabelRow(name, commit_ts, 1, 3, 3000)


def point(**fields):
    return common_pb2.Point(**fields)


def state_at(scope=SCOPE, view=None, **fields):
    return point_resolution.state_at(point(**fields), view or FakeView(), lambda: NOW_US, scope)


def rejection(**fields):
    with pytest.raises(RequestError) as failure:
        state_at(**fields)
    return failure.value.reason, failure.value.message


def test_a_point_is_a_commit_a_time_or_a_label():
    assert state_at(commit_ts=0) == 0
    assert state_at(commit_ts=3) == 3
    assert state_at(time_us=2999) == 2
    assert state_at(time_us=NOW_US) == 3
    assert state_at(label="before") == 2


def test_future_point_error_names_the_last_commit():
    assert rejection(commit_ts=4) == (
        Reason.FUTURE_POINT,
        "commit_ts 4 is in the future; the last commit is 3",
    )
    assert rejection(time_us=NOW_US + 1)[0] is Reason.FUTURE_POINT


def test_time_before_the_first_commit_error_names_the_start_of_history():
    reason, text = rejection(time_us=999)
    assert reason is Reason.BEFORE_BEGINNING
    assert "history begins at 1970-01-01T00:00:00.001000+00:00" in text
    reason, text = rejection(time_us=999, view=FakeView(0))
    assert reason is Reason.BEFORE_BEGINNING
    assert "nothing is committed yet" in text


def test_unknown_label_error_lists_existing_labels():
    assert rejection(label="x") == (
        Reason.LABEL_NOT_FOUND,
        "agent 'a' of namespace 'ns' has no label 'x'; it has 'before'",
    )
    view = FakeView(labels=[(f"l{number}", 1) for number in range(9)])
    assert rejection(label="x", view=view)[1].endswith("it has 'l0', 'l1', 'l2', 'l3', 'l4', more")
    assert rejection(label="x", scope=LabelScope("ns", "b"))[1].endswith("it has none")


@pytest.mark.parametrize("scope", [NO_SCOPE, LabelScope("ns", ""), LabelScope("", "a")])
def test_a_label_needs_its_agent(scope):
    assert rejection(label="before", scope=scope)[0] is Reason.INVALID_ARGUMENT


@pytest.mark.parametrize("fields", [{}, {"time_us": -1}, {"time_us": 2**62}])
def test_invalid_point_is_rejected(fields):
    assert rejection(**fields)[0] is Reason.INVALID_ARGUMENT


def test_ranges_are_clipped_by_commit_and_by_time_and_exact_by_label():
    view = FakeView()
    starts = [
        point_resolution.range_start(point(**fields), view, SCOPE)
        for fields in ({"commit_ts": 0}, {"commit_ts": 9}, {"time_us": 1001}, {"label": "before"})
    ]
    assert starts == [1, 9, 2, 2]
    upper_bounds = [
        point_resolution.range_end(point(**fields), view, SCOPE)
        for fields in ({"commit_ts": 0}, {"commit_ts": 9}, {"time_us": 2999}, {"label": "before"})
    ]
    assert upper_bounds == [0, 3, 2, 2]
