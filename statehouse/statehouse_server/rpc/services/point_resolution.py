"""Resolves points in history (a number, a time, a label) to a commit_ts. No I/O."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from statehouse_proto.v2 import common_pb2

from statehouse_server.core import validation
from statehouse_server.core.errors import Reason, RequestError, invalid_argument
from statehouse_server.rpc.backend import StateView

NowUs = Callable[[], int]
"""Returns UTC microseconds."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_TIME_US_MAX = 253_402_300_799_999_999  # the last microsecond of the year 9999
_LABELS_IN_ERROR_MAX = 5


class LabelScope(NamedTuple):
    """The agent whose labels a point may name."""

    namespace: str
    agent_id: str


def state_at(point: common_pb2.Point, view: StateView, now_us: NowUs, scope: LabelScope) -> int:
    """The commit_ts whose state the point names.

    Fails with FUTURE_POINT if the view has not reached it, with BEFORE_BEGINNING for a time before
    the first commit.
    """
    point_kind = point.WhichOneof("point")
    if point_kind == "time_us":
        _check_past(_time_us(point), view, now_us)
        return _at_time(point.time_us, view)
    if point_kind == "label":
        return _at_label(point.label, view, scope)
    check_reached(_commit_ts(point), view)
    return point.commit_ts


def commit_range(request: Any, view: StateView) -> tuple[int, int]:
    """The first and last commit_ts of the request's range, by default the whole history."""
    scope = LabelScope(getattr(request, "namespace", ""), getattr(request, "agent_id", ""))
    start, end = 1, view.commit_ts
    if request.HasField("start"):
        start = range_start(request.start, view, scope)
    if request.HasField("end"):
        end = range_end(request.end, view, scope)
    return start, end


def range_start(point: common_pb2.Point, view: StateView, scope: LabelScope) -> int:
    """The first commit_ts of a range that starts at `point`, inclusive."""
    point_kind = point.WhichOneof("point")
    if point_kind == "time_us":
        return view.resolve_time(_time_us(point) - 1, first=True) + 1
    if point_kind == "label":
        return max(_at_label(point.label, view, scope), 1)
    return max(_commit_ts(point), 1)


def range_end(point: common_pb2.Point, view: StateView, scope: LabelScope) -> int:
    """The last commit_ts of a range that ends at `point`, capped at the view's commit_ts."""
    point_kind = point.WhichOneof("point")
    if point_kind == "time_us":
        return view.resolve_time(_time_us(point))
    if point_kind == "label":
        return _at_label(point.label, view, scope)
    return min(_commit_ts(point), view.commit_ts)


def check_reached(commit_ts: int, view: StateView) -> None:
    """Reject a commit_ts that the view has not reached."""
    if commit_ts > view.commit_ts:
        raise RequestError(
            Reason.FUTURE_POINT,
            f"commit_ts {commit_ts} is in the future; the last commit is {view.commit_ts}",
        )


def _commit_ts(point: common_pb2.Point) -> int:
    if point.WhichOneof("point") is None:
        raise invalid_argument(
            "the point is empty; set commit_ts, time_us or label, or omit the point"
        )
    return point.commit_ts


def _time_us(point: common_pb2.Point) -> int:
    if not 0 <= point.time_us <= _TIME_US_MAX:
        raise invalid_argument(
            f"time_us is {point.time_us}; it must be between the years 1970 and 9999"
        )
    return point.time_us


def _check_past(time_us: int, view: StateView, now_us: NowUs) -> None:
    clock_us = now_us()
    if problem := view.undated_time_problem(time_us, clock_us):
        raise RequestError(
            Reason.FUTURE_POINT, f"the time {_format_time(time_us)} cannot be read: {problem}"
        )
    if time_us > max(clock_us, view.committed_at_us):
        raise RequestError(
            Reason.FUTURE_POINT,
            f"the time {_format_time(time_us)} is in the future; ask for a past one",
        )


def _at_time(time_us: int, view: StateView) -> int:
    first_us = view.first_committed_at_us
    if first_us is not None and time_us >= first_us:
        return view.resolve_time(time_us)
    history_start = "nothing is committed yet"
    if first_us is not None:
        history_start = f"history begins at {_format_time(first_us)}, with commit_ts 1"
    raise RequestError(
        Reason.BEFORE_BEGINNING,
        f"the time {_format_time(time_us)} is before the first commit: {history_start}; "
        "commit_ts 0 is the empty initial state",
    )


def _at_label(name: str, view: StateView, scope: LabelScope) -> int:
    if not (scope.namespace and scope.agent_id):
        raise invalid_argument(
            f"the label {name!r} belongs to an agent: name the namespace and the agent_id"
        )
    validation.check_scope(scope.namespace, scope.agent_id, "")
    commit_ts = view.label(scope.namespace, scope.agent_id, name)
    if commit_ts is None:
        raise RequestError(
            Reason.LABEL_NOT_FOUND,
            f"agent {scope.agent_id!r} of namespace {scope.namespace!r} has no label {name!r}; "
            f"{_label_names(view, scope)}",
        )
    return commit_ts


def _label_names(view: StateView, scope: LabelScope) -> str:
    """List the first labels for an error message. Stops early if the scan pauses (None)."""
    names: list[str] = []
    for row in view.labels(scope.namespace, scope.agent_id):
        if row is None or len(names) == _LABELS_IN_ERROR_MAX:
            names.append("more")
            break
        names.append(repr(row.name))
    return f"it has {', '.join(names)}" if names else "it has none"


def _format_time(time_us: int) -> str:
    return (_EPOCH + timedelta(microseconds=time_us)).isoformat()
