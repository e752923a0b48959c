"""Read queries and results, snapshots, and points in history."""

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any

from statehouse._values.codec import Preview as Preview
from statehouse._values.codec import StateValue
from statehouse._values.embedding import Embedding, embedding_of
from statehouse.errors import InvalidRequestError

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)

At = int | datetime | str
"""A point in history: a commit_ts, an aware datetime, or a label of the agent; all inclusive."""


def datetime_of_us(time_us: int) -> datetime:
    """Convert microseconds since the Unix epoch to a UTC datetime."""
    return _EPOCH + timedelta(0, 0, time_us)


def us_of_datetime(timestamp: datetime) -> int:
    """Convert a datetime to microseconds since the Unix epoch, without rounding.

    Raises:
        InvalidRequestError: The datetime is naive.
    """
    if timestamp.tzinfo is None or timestamp.utcoffset() is None:
        raise InvalidRequestError(
            f"{timestamp!r} has no time zone, so it is ambiguous; use datetime.now(timezone.utc)"
            " or .astimezone()"
        )
    return (timestamp - _EPOCH) // _MICROSECOND


def bytes_of(value: Any) -> bytes:
    """Return a value's bytes as this client encodes them."""
    if isinstance(value, bytes):
        return value
    text = json.dumps(value, ensure_ascii=False, separators=(",", ":"))
    return text.encode("utf-8", "surrogatepass")


def value_to_dict(value: StateValue) -> dict[str, Any]:
    """Return `{"value": ...}`, with extra fields for bytes and previews, which JSON lacks."""
    if isinstance(value, Preview):
        start = value_to_dict(value.start)
        preview_fields = {name.replace("value", "preview"): part for name, part in start.items()}
        return {"value": None, **preview_fields, "size_bytes": value.size_bytes}
    if isinstance(value, bytes):
        return {"value": None, "value_base64": base64.b64encode(value).decode("ascii")}
    return {"value": value}


class Model:
    """Base class of result types."""

    __slots__: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Return all fields as a JSON-compatible dict, with ISO 8601 times and hex bytes."""
        names = sorted(self.__slots__, key=lambda name: (name != "key", name == "value"))
        result: dict[str, Any] = {}
        for name in names:
            value = getattr(self, name)
            if name == "login" and not value:
                continue  # The node did not require authentication.
            result |= value_to_dict(value) if name == "value" else {name: as_json(value)}
        return result


def as_json(value: Any) -> Any:
    """Convert a field's value to JSON-compatible data."""
    match value:
        case datetime():
            return value.isoformat()
        case bytes():
            return value.hex()
        case tuple():
            return [as_json(part) for part in value]
        case dict():
            return {name: as_json(part) for name, part in value.items()}
    return value.to_dict() if hasattr(value, "to_dict") else value


# Not frozen: every read creates one, and frozen ones cost ten times as much to build.
@dataclass(slots=True, unsafe_hash=True)
class StateResult:
    """The result of reading one key. It is truthy if the key has a value.

    Attributes:
        value: The JSON value or bytes, or a `Preview` if one was requested.
        version: The version number, which for a deleted key is that of its tombstone. It is 0 if
            the key was never written, or was written by the same uncommitted transaction.
        commit_ts: The commit that wrote this version.
        exists: Whether the key has a value.
        key: The key.
        committed_at: The time of the commit, or None if the key was never written.
        served_at: The commit_ts of the state that was read.
        erased: Whether the value was erased. The agent's events show when and by whom.
        trimmed: Whether retention removed this version.
        attachment: The bytes that were written with the value; see `Attached`. Empty if the read
            used `preview_bytes`.
    """

    value: Any
    version: int
    commit_ts: int
    exists: bool
    key: str = ""
    committed_at: datetime | None = None
    served_at: int = 0
    erased: bool = False
    trimmed: bool = False
    attachment: bytes = field(default=b"", repr=False, compare=False)

    @property
    def embedding(self) -> Embedding | None:
        """The vectors in the attachment, for semantic search."""
        return embedding_of(self.attachment)

    def __bool__(self) -> bool:
        """Return whether the key has a value, even 0, "" or None."""
        return self.exists

    def to_dict(self) -> dict[str, Any]:
        """Return a JSON-compatible dict. `erased` and `trimmed` are included only if true."""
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
    """A query for one key, for use with `read`.

    Attributes:
        agent_id: The agent that owns the key.
        key: The key.
        namespace: Defaults to the client's namespace.
        at: A commit_ts, datetime or label. Defaults to the point of the `read` call.
    """

    agent_id: str
    key: str
    namespace: str | None = None
    at: At | None = None


@dataclass(frozen=True, slots=True)
class Scan:
    """A query for the live keys with a prefix and their values, for use with `read`.

    Attributes:
        agent_id: The agent to scan.
        prefix: The key prefix.
        limit: The maximum number of keys.
        reverse: Scan in descending order.
        after: Start after this key, in scan order.
        namespace: Defaults to the client's namespace.
        at: A commit_ts, datetime or label. Defaults to the point of the `read` call.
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
    """All live keys of one agent at one commit.

    Attributes:
        namespace: The agent's namespace.
        agent_id: The agent.
        commit_ts: The commit that was read.
        records: The records by key, in bytewise order.
    """

    namespace: str
    agent_id: str
    commit_ts: int
    records: Mapping[str, StateResult]


def state_hash(snapshot: Snapshot) -> bytes:
    """Hash a snapshot's keys, value types, values and versions, but not its commit_ts.

    Each part is length-prefixed, so different states never produce the same input.

    Args:
        snapshot: The state to hash.

    Returns:
        The 32-byte SHA-256 digest.
    """
    digest = sha256()
    # Code point order equals UTF-8 byte order, which is the cluster's key order.
    for key, record in sorted(snapshot.records.items()):
        kind = b"raw" if isinstance(record.value, bytes) else b"json"
        for part in (key.encode(), kind, bytes_of(record.value), str(record.version).encode()):
            digest.update(len(part).to_bytes(8, "big"))
            digest.update(part)
    return digest.digest()
