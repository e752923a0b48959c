"""The JSON that the models' `to_dict()` returns, as types for the OpenAPI document.

A value that JSON lacks has `value` null. Bytes are then in `value_base64`, and the start of a value
that was cut off is in `preview` or `preview_base64`, with its whole size in `size_bytes`.
"""

from typing import Any, Literal, NotRequired, TypedDict


class StoredValue(TypedDict, total=False):
    """JSON in `value`, bytes in `value_base64`, or the start of a value that was cut off."""

    value: Any
    value_base64: str
    preview: str | None
    preview_base64: str
    size_bytes: int


class Metadata(TypedDict, total=False):
    """Who made a commit and why, as its client stated."""

    actor: str
    reason: str
    run_id: str
    tool_call_id: str
    caused_by: list[int]
    extra: dict[str, str]
    erased: bool


class PastRecord(StoredValue):
    """A key as it was at some point."""

    key: str
    version: int
    commit_ts: int
    committed_at: str | None
    exists: bool
    erased: NotRequired[bool]
    trimmed: NotRequired[bool]


class EventOperation(StoredValue, total=False):
    """A write or delete of `key`, or a `system_change` such as a label, a fork or an erasure."""

    namespace: str
    agent_id: str
    key: str
    version: int
    deleted: bool
    action: Literal["append", "add", "create", "attach", "expire"]
    before: PastRecord
    system_change: dict[str, Any]
    erased: bool
    trimmed: bool


class Read(TypedDict):
    """A version that a commit read. `commit_ts` wrote it, and it was the latest at `read_at`."""

    namespace: str
    agent_id: str
    key: str
    version: int
    commit_ts: int
    observed: bool
    rank: int
    read_at: int


class ReadRange(TypedDict):
    """A range of keys that a commit read."""

    namespace: str
    agent_id: str
    prefix: str
    after: str
    last: str
    reverse: bool
    commit_ts: int


class Event(TypedDict):
    """One commit, with the operations that were asked for. `user` is authenticated."""

    txn_id: str
    commit_ts: int
    committed_at: str | None
    namespace: str
    agent_id: str
    metadata: Metadata
    hash: str
    operations: list[EventOperation]
    user: NotRequired[str]
    reads: NotRequired[list[Read]]
    ranges: NotRequired[list[ReadRange]]
