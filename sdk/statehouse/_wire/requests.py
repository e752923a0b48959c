"""Checks what a user gives before anything is sent, and makes requests of it."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from statehouse._merge.ancestry import MERGED, MERGED_KEYS
from statehouse._wire.decode import WIRE_NAMES
from statehouse.config import WAIT_S_MAX
from statehouse.errors import InvalidRequestError, TooLargeError
from statehouse.limits import GET_MANY_KEYS_MAX, NAME_BYTES_MAX
from statehouse.models.events import CursorChange
from statehouse.models.history import Head
from statehouse.models.state import Get, us_of_datetime

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from statehouse.models.events import SystemChange
    from statehouse.models.state import At, Scan


Request = TypeVar("Request")

_UINT64_MAX = 2**64 - 1
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


def checked_text(text: Any, what: str) -> str:
    """`text` if it is a string that UTF-8 can hold."""
    if not isinstance(text, str):
        raise InvalidRequestError(f"{what} is {text!r:.60}; it must be a string")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidRequestError(f"{what} {text!r:.60} contains an unpaired surrogate") from None
    return text


def checked_name(name: Any, what: str, *, empty: bool = False) -> str:
    """`name` if it can be sent as a namespace, agent id, key or prefix."""
    text = checked_text(name, what)
    if not text and not empty:
        raise InvalidRequestError(f"{what} is empty; pass a non-empty string")
    if (control := _CONTROL.search(text)) is not None:
        raise InvalidRequestError(
            f"{what} {text!r:.60} contains the control character {control.group()!r}; remove it"
        )
    size = len(text.encode())
    if size > NAME_BYTES_MAX:
        found = f"{what} takes {size} bytes"
        raise TooLargeError.over("name_bytes_max", NAME_BYTES_MAX, size, found, "shorten it")
    return text


def checked_number(number: Any, what: str) -> int:
    """`number` if it can be sent as a version, commit_ts or count."""
    if not isinstance(number, int) or isinstance(number, bool) or not 0 <= number <= _UINT64_MAX:
        raise InvalidRequestError(f"{what} is {number!r:.60}; it must be a non-negative integer")
    return number


def checked_us(given: Any, what: str, least_us: int, most_us: int) -> int:
    """Microseconds of a duration in seconds, or as a timedelta, within these bounds."""
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise InvalidRequestError(f"{what} is {given!r:.60}; pass seconds or a timedelta")
    if not least_us / 1e6 <= seconds <= most_us / 1e6:
        raise InvalidRequestError(
            f"{what} is {seconds!r:.20} s; it must be between {least_us // 10**6} and"
            f" {most_us // 10**6:,} s ({most_us // 86_400_000_000:,} d)"
        )
    return round(seconds * 1e6)


def checked_wait_s(given: Any, what: str = "timeout") -> float:
    """Validate a timeout given in seconds or as a timedelta; infinity becomes the longest wait."""
    seconds = given.total_seconds() if isinstance(given, timedelta) else given
    # Written as "not >= 0" so that NaN is rejected too.
    if not isinstance(seconds, int | float) or isinstance(seconds, bool) or not seconds >= 0:
        raise InvalidRequestError(
            f"{what} is {given!r:.60}; pass seconds or a timedelta, 0 or more"
        )
    return min(seconds, WAIT_S_MAX)


def page(prefix: str, limit: int | None, after: str, reverse: bool) -> state.Page | None:
    """A part of a list; None: all of it."""
    checked_name(after, "after", empty=True)
    if after and not after.startswith(prefix):
        raise InvalidRequestError(
            f"after is {after!r:.60}, which does not start with the prefix {prefix!r:.60}: pass"
            " the last name of the previous page"
        )
    if limit is not None:
        checked_number(limit, "limit")
    if limit is None and not after and not reverse:
        return None
    return state.Page(limit=limit, after=after, reverse=reverse)


def checked_label(name: Any) -> str:
    """`name` if a label may have it: a command line must not read it as another kind of point."""
    label = checked_name(name, "label")
    if _reads_as_a_point(label):
        raise InvalidRequestError(
            f"label {label!r} looks like a commit_ts or a time; pass an int or a datetime for a"
            " point, or choose a label name that contains letters"
        )
    return label


def checked_own_label(name: Any) -> str:
    """As `checked_label`, for a label that a user sets; merge() reserves some names."""
    label = checked_label(name)
    if label.startswith((MERGED, MERGED_KEYS)):
        raise InvalidRequestError(
            f"label {label!r}: names that start with {MERGED} or {MERGED_KEYS} are reserved for"
            " merge(); choose another name"
        )
    return label


def _reads_as_a_point(text: str) -> bool:
    for reads in (int, datetime.fromisoformat):
        try:
            reads(text)
        except ValueError:
            continue
        return True
    return False


def point(at: At | None, what: str = "at") -> common.Point | None:
    """A point in history; None stays None, "now"."""
    if at is None:
        return None
    if isinstance(at, datetime):
        return common.Point(time_us=us_of_datetime(at))
    if isinstance(at, str):
        return common.Point(label=checked_label(at))
    if not isinstance(at, int) or isinstance(at, bool):
        raise InvalidRequestError(
            f"{what} is {at!r:.60}; pass a commit_ts (int), an aware datetime, or a label (str)"
        )
    return common.Point(commit_ts=checked_number(at, what))


# -- Requests


def build(kind: Callable[..., Request], *, stale: bool = False, **fields: Any) -> Request:
    """A request of that kind; each field is checked as its name demands."""
    if fields.get("at") is not None and fields.get("version") is not None:
        raise InvalidRequestError("pass at or version, not both")
    if stale:
        fields["consistency"] = common.CONSISTENCY_STALE
    checks = ((name, _CHECKS.get(name)) for name in fields)
    checked = {name: check(fields[name], name) for name, check in checks if check is not None}
    return kind(**fields | checked)


def _count(number: int | None, what: str) -> int:
    return checked_number(number or 0, what)


def _preview_bytes(number: int | None, what: str) -> int | None:
    return None if number is None else min(checked_number(number, what), 2**32 - 1)


def _keys(keys: Iterable[str], what: str) -> list[str]:
    """Each key once, in the given order."""
    if isinstance(keys, str):
        raise InvalidRequestError(f"{what} is the string {keys!r:.60}; pass a list of keys")
    wanted = list(dict.fromkeys(checked_name(key, "key") for key in keys))
    count, maximum = len(wanted), GET_MANY_KEYS_MAX
    if count > maximum:
        advice = "read them in batches"
        raise TooLargeError.over("get_many_keys_max", maximum, count, f"{count} keys", advice)
    return wanted


def _verified(head: bool | Head, what: str) -> common.Verified | None:
    if isinstance(head, Head):
        return common.Verified(commit_ts=head.commit_ts, chain_hash=head.chain_hash)
    if not isinstance(head, bool):
        raise InvalidRequestError(f"{what} is {head!r:.60}; pass True, or a Head")
    return common.Verified() if head else None


_CHECKS: Final[Mapping[str, Callable[[Any, str], Any]]] = {
    **dict.fromkeys(("namespace", "agent_id", "key", "name"), checked_name),
    "prefix": partial(checked_name, empty=True),
    "keys": _keys,
    **dict.fromkeys(("at", "a", "b"), point),
    **dict.fromkeys(
        ("version", "after_version", "after", "before", "limit", "last", "caused_by"), _count
    ),
    **dict.fromkeys(("run_id", "delimiter"), checked_text),
    "preview_bytes": _preview_bytes,
    "verified": _verified,
}


def query(namespace: str, one: Get | Scan) -> state.Query:
    """One of the reads of a ReadManyRequest."""
    about: dict[str, Any] = {"namespace": namespace, "agent_id": one.agent_id, "at": one.at}
    if isinstance(one, Get):
        return build(state.Query, key=one.key, **about)
    part = page(one.prefix, one.limit, one.after, one.reverse)
    return build(state.Query, prefix=one.prefix, page=part, **about)


def span(start_ts: At | None, end_ts: At | None, count: int | None) -> dict[str, Any]:
    """The fields start and end of a range that is limited to `count` items; None: no limit.

    On the wire a limit of 0 means "all", so an empty range stands for no items.
    """
    end = 0 if count == 0 else end_ts
    return {"start": point(start_ts or None, "start_ts"), "end": point(end, "end_ts")}


def resolve(
    namespace: str, agent_id: str | None, at: At | None, *, stale: bool = False
) -> history.ResolveRequest:
    """The commit that a point names; a label needs its agent."""
    if isinstance(at, str) and agent_id is None:
        raise InvalidRequestError(f"label {at!r:.60} belongs to an agent; pass agent_id=")
    agent = {} if agent_id is None else {"agent_id": agent_id}
    return build(history.ResolveRequest, stale=stale, namespace=namespace, at=at, **agent)


def replay(
    namespace: str,
    agent_id: str,
    start_ts: At | None = None,
    end_ts: At | None = None,
    *,
    limit: int | None = None,
    last: int | None = None,
    follow: bool = False,
    run_id: str = "",
    caused_by: int | None = None,
    **fields: Any,
) -> state.ReplayRequest:
    """A range of history, of an agent or (empty) of the namespace."""
    if follow and (end_ts is not None or limit is not None):
        raise InvalidRequestError("follow cannot be combined with end_ts or limit")
    if follow and last == 0:
        raise InvalidRequestError("last is 0; use watch() to receive only new events")
    if limit is not None and last is not None:
        raise InvalidRequestError("limit and last are mutually exclusive")
    if run_id and caused_by:
        raise InvalidRequestError("run_id and caused_by are mutually exclusive")
    if follow and (run_id or caused_by):
        raise InvalidRequestError("follow cannot be combined with run_id or caused_by")
    request = build(
        state.ReplayRequest,
        namespace=namespace,
        limit=limit,
        last=last,
        follow=follow,
        run_id=run_id,
        caused_by=caused_by,
        what_is_left=not start_ts,
        **span(start_ts, end_ts, limit if last is None else last),
        **fields,
    )
    request.agent_id = checked_name(agent_id, "agent_id", empty=True)
    return request


def widen(request: state.ReplayRequest, agent_id: str, namespace: str | None) -> None:
    """Lets a replay cover the whole cluster."""
    if agent_id or namespace or request.run_id:
        raise InvalidRequestError("everything cannot be combined with agent, namespace or run_id")
    request.namespace = ""


def watch(
    namespace: str, agent_id: str, prefix: str, after: int | None, *, stale: bool
) -> state.ReplayRequest:
    """The events after a point; for None the caller sets the start."""
    if after is not None and (not isinstance(after, int) or isinstance(after, bool)):
        raise InvalidRequestError(
            f"after is {after!r:.60}; pass a commit_ts, or start at as_of(...).commit_ts"
        )
    start = None if after is None else checked_number(after, "after") + 1
    request = replay(namespace, agent_id, start, follow=True, stale=stale, prefix=prefix)
    # From the very beginning means: from what is left of it.
    request.what_is_left = after == 0
    return request


def verify(namespace: str, agent_id: str, after: int) -> history.VerifyRequest:
    """The whole record of a node, or the events of one agent."""
    if not agent_id:
        return build(history.VerifyRequest, after=after)
    if after:
        raise InvalidRequestError(
            "an agent's events are verified from its first event: omit after or the agent"
        )
    return build(history.VerifyRequest, namespace=namespace, agent_id=agent_id)


def mark(mark: SystemChange, if_version: int | None = None) -> state.Mark:
    """A mark as it is sent; if_version: only if the mark has this version, 0: was never set."""
    facts = mark.to_dict()
    if isinstance(mark, CursorChange):
        facts["through"] = facts.pop("position")
    message: dict[str, Any] = {
        mark.kind: _with_wire_names(facts),
        "if_version_given": if_version is not None,
    }
    return state.Mark(if_version=if_version or 0, **message)


def _with_wire_names(value: Any) -> Any:
    if isinstance(value, dict):
        return {WIRE_NAMES.get(name, name): _with_wire_names(item) for name, item in value.items()}
    return [_with_wire_names(item) for item in value] if isinstance(value, list) else value


_NO_METADATA: Final[tuple[Any, ...]] = ("", "", "", "", (), None)


def metadata(
    actor: str = "",
    reason: str = "",
    run_id: str = "",
    tool_call_id: str = "",
    caused_by: int | Sequence[int] = (),
    extra: Mapping[str, str] | None = None,
) -> bytes | None:
    """The serialized metadata of a transaction; None if there is none."""
    if (actor, reason, run_id, tool_call_id, caused_by, extra) == _NO_METADATA:
        return None
    causes = (caused_by,) if isinstance(caused_by, int) else caused_by
    message = state.Metadata(
        actor=checked_text(actor, "actor"),
        reason=checked_text(reason, "reason"),
        run_id=checked_text(run_id, "run_id"),
        tool_call_id=checked_text(tool_call_id, "tool_call_id"),
        caused_by=[checked_number(cause, "caused_by") for cause in causes],
    )
    for name, text in dict(extra or {}).items():
        message.extra[checked_text(name, "a name in extra")] = checked_text(
            text, f"extra[{name!r}]"
        )
    return message.SerializeToString()
