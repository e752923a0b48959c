"""Validates the user's arguments and builds requests from them."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final, TypeVar

from statehouse_proto.v2 import common_pb2 as common
from statehouse_proto.v2 import history_pb2 as history
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.algorithms.merge.ancestry import MERGED, MERGED_KEYS
from statehouse._values.formatting import AGE
from statehouse._values.options import unknown_option_error
from statehouse.config import WAIT_S_MAX
from statehouse.errors import InvalidRequestError, TooLargeError
from statehouse.limits import GET_MANY_KEYS_MAX, NAME_BYTES_MAX
from statehouse.models.events import SystemChange
from statehouse.models.history import Head
from statehouse.models.state import At, Get, Scan, us_of_datetime

Request = TypeVar("Request")

_UINT64_MAX = 2**64 - 1
_is_simple_name = re.compile(f"[ -~]{{1,{NAME_BYTES_MAX}}}+").fullmatch
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f]")


def checked_text(text: Any, argument: str) -> str:
    """Return `text` if it is a string that can be encoded as UTF-8."""
    if not isinstance(text, str):
        raise InvalidRequestError(f"{argument} is {text!r:.60}; it must be a string")
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidRequestError(
            f"{argument} {text!r:.60} contains an unpaired surrogate"
        ) from None
    return text


def checked_name(name: Any, argument: str, *, empty: bool = False) -> str:
    """Return `name` if it is a valid namespace, agent id, key or prefix."""
    if type(name) is str and _is_simple_name(name):
        return name
    text = checked_text(name, argument)
    if not text and not empty:
        raise InvalidRequestError(f"{argument} is empty; pass a non-empty string")
    if (control := _CONTROL_CHARACTER.search(text)) is not None:
        raise InvalidRequestError(
            f"{argument} {text!r:.60} contains the control character {control.group()!r}; remove it"
        )
    size = len(text.encode())
    if size > NAME_BYTES_MAX:
        description = f"{argument} is {size} bytes"
        raise TooLargeError.for_limit(
            "name_bytes_max", NAME_BYTES_MAX, size, description, "shorten it"
        )
    return text


def checked_number(number: Any, argument: str) -> int:
    """Return `number` if it is a valid version, commit_ts or count."""
    if not isinstance(number, int) or isinstance(number, bool) or not 0 <= number <= _UINT64_MAX:
        raise InvalidRequestError(
            f"{argument} is {number!r:.60}; it must be a non-negative integer"
        )
    return number


def checked_us(duration: Any, argument: str, minimum_us: int, maximum_us: int) -> int:
    """Convert seconds or a timedelta to microseconds, and check the bounds."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise InvalidRequestError(f"{argument} is {duration!r:.60}; pass seconds or a timedelta")
    if not minimum_us / 1e6 <= seconds <= maximum_us / 1e6:
        raise InvalidRequestError(
            f"{argument} is {seconds!r:.20} s; it must be between {minimum_us // 10**6} and"
            f" {maximum_us // 10**6:,} s ({maximum_us // 86_400_000_000:,} d)"
        )
    return round(seconds * 1e6)


def checked_wait_s(duration: Any, argument: str = "timeout") -> float:
    """Validate a timeout given in seconds or as a timedelta; infinity becomes the longest wait."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    # Written as "not >= 0" so that NaN is rejected too.
    if not isinstance(seconds, int | float) or isinstance(seconds, bool) or not seconds >= 0:
        raise InvalidRequestError(
            f"{argument} is {duration!r:.60}; pass seconds or a timedelta, 0 or more"
        )
    return min(seconds, WAIT_S_MAX)


def page(prefix: str, limit: int | None, after: str, reverse: bool) -> state.Page | None:
    """Build the pagination options, or None for the entire list."""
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
    """Return `name` if it is a valid label, which the CLI cannot mistake for a number or time."""
    label = checked_name(name, "label")
    if _looks_like_a_point(label):
        raise InvalidRequestError(
            f"label {label!r} looks like a commit_ts or a time; pass an int or a datetime for a"
            " point, or choose a label name that contains letters"
        )
    return label


def checked_own_label(name: Any) -> str:
    """Like `checked_label`, but also reject the names that merge() reserves."""
    label = checked_label(name)
    if AGE.fullmatch(label):
        raise InvalidRequestError(f"label {label!r} looks like a time; choose another name")
    if label.startswith((MERGED, MERGED_KEYS)):
        raise InvalidRequestError(
            f"label {label!r}: names that start with {MERGED} or {MERGED_KEYS} are reserved for"
            " merge(); choose another name"
        )
    return label


def _looks_like_a_point(text: str) -> bool:
    for parse in (int, datetime.fromisoformat):
        try:
            parse(text)
        except ValueError:
            continue
        return True
    return False


def point(at: At | None, argument: str = "at") -> common.Point | None:
    """Encode a point in history. None, meaning now, stays None."""
    if at is None:
        return None
    if isinstance(at, datetime):
        return common.Point(time_us=us_of_datetime(at))
    if isinstance(at, str):
        return common.Point(label=checked_label(at))
    if not isinstance(at, int) or isinstance(at, bool):
        raise InvalidRequestError(
            f"{argument} is {at!r:.60}; pass a commit_ts (int), an aware datetime, or a label (str)"
        )
    return common.Point(commit_ts=checked_number(at, argument))


# -- Requests

_HISTORY_READS: Final = frozenset(
    {
        state.ReplayRequest,
        history.VersionsRequest,
        history.ActivityRequest,
        history.DiffRequest,
        history.BlameRequest,
        history.ExplainRequest,
        history.ImpactRequest,
    }
)
"""Followers may serve these. For reads of the current state, the session decides."""

_POINT_READS: Final = frozenset(
    {
        state.GetRequest,
        state.GetManyRequest,
        state.ListKeysRequest,
        state.ScanRequest,
        state.ReadManyRequest,
    }
)
"""Followers may serve these if they name a point in history."""


def build(kind: Callable[..., Request], *, stale: bool = False, **fields: Any) -> Request:
    """Build a request of the given type, validating each field according to its name."""
    if fields.get("at") is not None and fields.get("version") is not None:
        raise InvalidRequestError("pass at or version, not both")
    if stale:
        fields["consistency"] = common.CONSISTENCY_STALE
    elif kind in _HISTORY_READS or (
        kind in _POINT_READS and (fields.get("at") is not None or fields.get("version"))
    ):
        fields["allow_follower"] = True
    for name, value in fields.items():
        if name in _FIELD_VALIDATORS:
            fields[name] = _FIELD_VALIDATORS[name](value, name)
    return kind(**fields)


def _count(number: int | None, argument: str) -> int:
    return checked_number(number or 0, argument)


def _preview_bytes(number: int | None, argument: str) -> int | None:
    return None if number is None else min(checked_number(number, argument), 2**32 - 1)


def _agent_ids(agent_ids: Iterable[str] | None, argument: str) -> list[str]:
    """Refuse an empty selection, which the node would take for all agents."""
    if agent_ids is None:
        return []
    is_list = isinstance(agent_ids, Iterable) and not isinstance(agent_ids, str)
    if not (is_list and (listed := list(agent_ids))):
        raise InvalidRequestError(f"{argument} must be a list of at least one id, or None for all")
    return [checked_name(agent_id, "agent_id") for agent_id in listed]


def _keys(keys: Iterable[str], argument: str) -> list[str]:
    """Validate the keys and remove duplicates, preserving their order."""
    if isinstance(keys, str):
        raise InvalidRequestError(f"{argument} is the string {keys!r:.60}; pass a list of keys")
    unique = list(dict.fromkeys(checked_name(key, "key") for key in keys))
    count, maximum = len(unique), GET_MANY_KEYS_MAX
    if count > maximum:
        advice = "read them in batches"
        raise TooLargeError.for_limit("get_many_keys_max", maximum, count, f"{count} keys", advice)
    return unique


class RollbackGuard(Head):
    """A head that history must contain, but that need not vouch for the data that is read."""


def checked_verified(head: Any) -> bool | Head:
    """Return `head` if it is a valid value of the `verified` option."""
    if not isinstance(head, bool | Head):
        raise InvalidRequestError(f"verified is {head!r:.60}; pass True, or a Head")
    return head


def _verified(head: bool | Head, _argument: str) -> common.Verified | None:
    if isinstance(head := checked_verified(head), Head):
        return common.Verified(
            commit_ts=head.commit_ts,
            chain_hash=head.chain_hash,
            require_link=not isinstance(head, RollbackGuard),
        )
    return common.Verified() if head else None


_FIELD_VALIDATORS: Final[Mapping[str, Callable[[Any, str], Any]]] = {
    **dict.fromkeys(("namespace", "agent_id", "key", "name"), checked_name),
    "prefix": partial(checked_name, empty=True),
    "keys": _keys,
    "agent_ids": _agent_ids,
    **dict.fromkeys(("at", "a", "b"), point),
    **dict.fromkeys(
        ("version", "after_version", "after", "before", "limit", "last", "caused_by"), _count
    ),
    **dict.fromkeys(("run_id", "delimiter"), checked_text),
    "preview_bytes": _preview_bytes,
    "verified": _verified,
}


def query(namespace: str, read: Get | Scan) -> state.Query:
    """Build one query of a ReadManyRequest."""
    fields: dict[str, Any] = {"namespace": namespace, "agent_id": read.agent_id, "at": read.at}
    if isinstance(read, Get):
        return build(state.Query, key=read.key, **fields)
    pagination = page(read.prefix, read.limit, read.after, read.reverse)
    return build(state.Query, prefix=read.prefix, page=pagination, **fields)


def span(start_ts: At | None, end_ts: At | None, count: int | None) -> dict[str, Any]:
    """Return the `start` and `end` fields of a range of at most `count` items.

    On the wire a limit of 0 means no limit, so a count of 0 is sent as an empty range.
    """
    end = 0 if count == 0 else end_ts
    return {"start": point(start_ts or None, "start_ts"), "end": point(end, "end_ts")}


def resolve(
    namespace: str, agent_id: str | None, at: At | None, *, stale: bool = False
) -> history.ResolveRequest:
    """Build the request that resolves a point. A label requires its agent."""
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
    """Build the replay request for one agent or, if `agent_id` is empty, the namespace."""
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
        skip_trimmed=not start_ts,
        **span(start_ts, end_ts, limit if last is None else last),
        **fields,
    )
    request.agent_id = checked_name(agent_id, "agent_id", empty=True)
    request.checks_notes = request.with_proof
    return request


def widen(request: state.ReplayRequest, agent_id: str, namespace: str | None) -> None:
    """Extend a replay request to all namespaces."""
    if agent_id or namespace or request.run_id:
        raise InvalidRequestError("everything cannot be combined with agent, namespace or run_id")
    request.namespace = ""


def watch(
    namespace: str, agent_id: str, prefix: str, after: int | None, **options: Any
) -> state.ReplayRequest:
    """Build a watch request. If `after` is None, the caller sets the start."""
    if after is not None and (not isinstance(after, int) or isinstance(after, bool)):
        raise InvalidRequestError(
            f"after is {after!r:.60}; pass a commit_ts, or start at as_of(...).commit_ts"
        )
    start = None if after is None else checked_number(after, "after") + 1
    request = replay(namespace, agent_id, start, follow=True, prefix=prefix, **options)
    # A watch from commit 0 starts with whatever retention has kept.
    request.skip_trimmed = after == 0
    return request


def verify(namespace: str, agent_id: str, after: int) -> history.VerifyRequest:
    """Build the request to verify a node's entire history, or one agent's events."""
    if not agent_id:
        return build(history.VerifyRequest, after=after)
    if after:
        raise InvalidRequestError(
            "an agent's events are verified from its first event: omit after or the agent"
        )
    return build(history.VerifyRequest, namespace=namespace, agent_id=agent_id)


def system_change(change: SystemChange, if_version: int | None = None) -> state.SystemChange:
    """Encode a system record. `if_version` requires its current version, where 0 is never set."""
    message: dict[str, Any] = {
        change.kind: change.to_dict(),
        "if_version_given": if_version is not None,
    }
    return state.SystemChange(if_version=if_version or 0, **message)


_NO_METADATA: Final[tuple[Any, ...]] = ("", "", "", "", (), None)


def causes(caused_by: int | Sequence[int] | None) -> tuple[int, ...]:
    """Return the commits that a `caused_by` argument names."""
    if caused_by is None:
        return ()
    return (caused_by,) if isinstance(caused_by, int) else tuple(caused_by)


def metadata(
    actor: str = "",
    reason: str = "",
    run_id: str = "",
    tool_call_id: str = "",
    caused_by: int | Sequence[int] | None = (),
    extra: Mapping[str, str] | None = None,
    **unknown: object,
) -> bytes | None:
    """Serialize a transaction's metadata, or return None if there is none."""
    if unknown:
        raise unknown_option_error(min(unknown))
    caused_by = causes(caused_by)
    if (actor, reason, run_id, tool_call_id, caused_by, extra) == _NO_METADATA:
        return None
    message = state.Metadata(
        actor=checked_text(actor, "actor"),
        reason=checked_text(reason, "reason"),
        run_id=checked_text(run_id, "run_id"),
        tool_call_id=checked_text(tool_call_id, "tool_call_id"),
        caused_by=[checked_number(cause, "caused_by") for cause in caused_by],
    )
    for name, text in dict(extra or {}).items():
        message.extra[checked_text(name, "a name in extra")] = checked_text(
            text, f"extra[{name!r}]"
        )
    return message.SerializeToString()
