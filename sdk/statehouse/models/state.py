"""Describes results of reads, snapshots and points in history."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any

from statehouse.errors import InvalidRequestError
from statehouse.values import Preview as Preview
from statehouse.values import StateValue

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)

At = int | datetime | str
"""A point in history: a commit_ts, an aware datetime, or a label of the agent; all inclusive."""


def datetime_of_us(time_us: int) -> datetime:
    """The aware UTC datetime of microseconds since 1970."""
    return _EPOCH + timedelta(0, 0, time_us)


def us_of_datetime(moment: datetime) -> int:
    """Microseconds since 1970, exactly; InvalidRequestError for a naive datetime."""
    if moment.tzinfo is None or moment.utcoffset() is None:
        raise InvalidRequestError(
            f"{moment!r} has no time zone, so it is ambiguous; use datetime.now(timezone.utc)"
            " or .astimezone()"
        )
    return (moment - _EPOCH) // _MICROSECOND


def bytes_of(value: Any) -> bytes:
    """The bytes of a value, as this client writes them."""
    if isinstance(value, bytes):
        return value
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text.encode("utf-8", "surrogatepass")


def value_to_dict(value: StateValue) -> dict[str, Any]:
    """``{"value": ...}`` as JSON can hold it."""
    if isinstance(value, Preview):
        start = value_to_dict(value.start)
        named = {name.replace("value", "preview"): part for name, part in start.items()}
        return {"value": None, **named, "size_bytes": value.size_bytes}
    if isinstance(value, bytes):
        return {"value": None, "value_base64": base64.b64encode(value).decode("ascii")}
    return {"value": value}


class Model:
    """The base of results that have only fields."""

    __slots__: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """All fields by name, as JSON can hold them: times in ISO 8601, bytes in hexadecimal."""
        names = sorted(self.__slots__, key=lambda name: (name != "key", name == "value"))
        facts: dict[str, Any] = {}
        for name in names:
            fact = getattr(self, name)
            facts |= value_to_dict(fact) if name == "value" else {name: as_json(fact)}
        return facts


def as_json(fact: Any) -> Any:
    """A fact as JSON can hold it."""
    match fact:
        case datetime():
            return fact.isoformat()
        case bytes():
            return fact.hex()
        case tuple():
            return [as_json(part) for part in fact]
        case dict():
            return {name: as_json(part) for name, part in fact.items()}
    return fact.to_dict() if hasattr(fact, "to_dict") else fact


# Not frozen, as every read makes one: that would make it ten times as expensive.
@dataclass(slots=True, unsafe_hash=True)
class StateResult:
    """One version of a key, or none.

    Never written: version 0, exists False. Deleted: the tombstone's version, exists False. Written
    by the same, uncommitted transaction: version 0, exists True.
    """

    value: Any
    """JSON or bytes, as it was written; a `Preview` where the read asked for one."""
    version: int
    commit_ts: int
    exists: bool
    key: str = ""
    committed_at: datetime | None = None
    """The time of the commit; None if the key was never written."""
    served_at: int = 0
    """The commit_ts of the state that was read."""
    erased: bool = False
    """There was a value, and it was erased; the events of the agent tell when and by whom."""
    trimmed: bool = False
    """There was a version, and by a rule of retention it is no longer kept."""

    def __bool__(self) -> bool:
        """Whether the key holds a value, be it 0, "" or None."""
        return self.exists

    def to_dict(self) -> dict[str, Any]:
        """key, version, commit_ts, committed_at, exists, value; erased or trimmed where it is."""
        return {
            "key": self.key,
            "version": self.version,
            "commit_ts": self.commit_ts,
            "committed_at": self.committed_at.isoformat() if self.committed_at else None,
            "exists": self.exists,
            **value_to_dict(self.value),
            **({"erased": True} if self.erased else {}),
            **({"trimmed": True} if self.trimmed else {}),
        }


@dataclass(frozen=True, slots=True)
class Get:
    """One key, to be read among others by `read`.

    namespace None: the client's. at: as for `get_state`; None: the moment of the others.
    """

    agent_id: str
    key: str
    namespace: str | None = None
    at: At | None = None


@dataclass(frozen=True, slots=True)
class Scan:
    """The live keys with a prefix and their values, to be read among others by `read`.

    limit, reverse and after as for `scan_prefix`; namespace and at as for `Get`.
    """

    agent_id: str
    prefix: str = ""
    limit: int | None = None
    reverse: bool = False
    after: str = ""
    namespace: str | None = None
    at: At | None = None


@dataclass(frozen=True, slots=True)
class Snapshot(Model):
    """All live keys of one agent at one commit_ts, in bytewise order of the keys."""

    namespace: str
    agent_id: str
    commit_ts: int
    records: Mapping[str, StateResult]


def state_hash(snapshot: Snapshot) -> bytes:
    """SHA-256 over all keys in order, each with its kind, its value and its version.

    Each part is hashed with its length, so different states never hash the same bytes. The
    commit_ts does not count.
    """
    digest = sha256()
    # Characters of UTF-8 are in the order of their bytes, as the keys of a cluster are.
    for key, record in sorted(snapshot.records.items()):
        kind = b"raw" if isinstance(record.value, bytes) else b"json"
        for part in (key.encode(), kind, bytes_of(record.value), str(record.version).encode()):
            digest.update(len(part).to_bytes(8, "big"))
            digest.update(part)
    return digest.digest()
