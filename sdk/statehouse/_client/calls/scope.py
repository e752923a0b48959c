"""The scope of a client: what it applies to each of its reads and commits."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, TypeVar

from google.protobuf.message import Message
from statehouse_proto.v2 import state_pb2 as state

from statehouse._client.calls.transactions.transaction import BaseTransaction
from statehouse._client.wire import requests
from statehouse._values.options import called_method, unknown_option_error
from statehouse.errors import InvalidRequestError, PointOutOfRangeError
from statehouse.models.history import Head, ReadOptions
from statehouse.models.leases import HeldLease
from statehouse.models.state import At, Get, Scan

Request = TypeVar("Request", bound=Message)

_POINT_FIELDS: Final = ("at", "a", "b")
"""The request fields that select a state. `end` selects the end of a range of history."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The options that `with_options`, `as_of` and `claim` fix.

    A derived scope never loses its parent's point or claims.
    """

    namespace: str
    stale: bool = False
    verified: bool | Head = False
    point: Head | None = None
    """The commit that reads are pinned to. A pinned scope rejects writes."""
    claims: tuple[HeldLease, ...] = ()
    """Every commit requires these."""

    def with_options(
        self,
        namespace: str | None = None,
        stale: bool | None = None,
        verified: bool | Head | None = None,
    ) -> "Scope":
        """Return this scope with the options that are not None replaced."""
        if not isinstance(stale, bool | None):
            raise InvalidRequestError(f"stale is {stale!r:.60}; pass True or False")
        return Scope(
            self.namespace if namespace is None else requests.checked_name(namespace, "namespace"),
            self.stale if stale is None else stale,
            self.verified if verified is None else requests.checked_verified(verified),
            self.point,
            self.claims,
        )

    # -- Reads ------------------------------------------------------------------------------------

    def request(
        self, kind: type[Request], options: ReadOptions | None = None, /, **fields: Any
    ) -> Request:
        """Build a read request in this scope. If it is pinned, the request must accept a point."""
        declared = kind.DESCRIPTOR.fields_by_name
        if "namespace" in declared:
            fields["namespace"] = self.namespace
        if self.point is not None:
            points = [name for name in _POINT_FIELDS if name in declared]
            if not points and "end" not in fields:
                self.check_unpinned()
            if fields.get("version") is not None:
                raise self._pinned_error("cannot select a version by its number")
            fields |= {name: self.at(fields.get(name)) for name in points}
        return requests.build(kind, **fields, **self.read_fields(declared, options or {}))

    def query(self, read: Get | Scan) -> state.Query:
        """Build one query of a ReadManyRequest."""
        if self.point is not None and read.at is not None:
            read = replace(read, at=self.at(read.at))
        return requests.query(self.namespace if read.namespace is None else read.namespace, read)

    def read_changed(self, reads: Iterable[tuple[Get | Scan, int]]) -> state.ReadManyRequest:
        """Build a read from queries, each with its `values_after`."""
        queries = []
        for read, values_after in reads:
            queries.append(self.query(read))
            queries[-1].values_after = values_after
        return self.request(state.ReadManyRequest, queries=queries, at=None)

    def read_fields(self, declared: Collection[str], options: ReadOptions) -> dict[str, Any]:
        """Merge a call's options with this scope's, for a request that has the declared fields."""
        fields: dict[str, Any] = {"stale": self.stale} if "consistency" in declared else {}
        if "verified" in declared:
            fields["verified"] = self.verified
        for name, value in options.items():
            if name not in ReadOptions.__optional_keys__:
                raise unknown_option_error(name)
            if name in fields or name in declared:
                fields[name] = value
            elif value is not None and value is not False:
                raise InvalidRequestError(f"{called_method()} does not support {name}; omit it")
        return fields

    def at(self, at: At | None) -> At | None:
        """Return the point to read at. A pinned scope treats its own point as the present."""
        if self.point is None:
            return at
        if at is None or at == self.point.committed_at:
            return self.point.commit_ts
        if self._is_later(at, self.point):
            raise PointOutOfRangeError(
                f"{at} is after commit {self.point.commit_ts}, which this client is pinned to;"
                " use the client that created it"
            )
        return at

    def span(self, start_ts: At | None, end_ts: At | None) -> tuple[At | None, At | None]:
        """Return a range of history, which never ends after a pinned scope's point."""
        if self.point is not None and isinstance(start_ts, str):
            raise self._label_error(start_ts)
        if self.point is not None and end_ts is not None and self._is_later(end_ts, self.point):
            return start_ts, self.point.commit_ts
        return start_ts, self.at(end_ts)

    def _label_error(self, label: str) -> InvalidRequestError:
        return self._pinned_error(f"cannot resolve the label {label!r:.60}, which may have moved")

    def _is_later(self, at: At, point: Head) -> bool:
        requests.point(at)  # Validates it.
        if isinstance(at, str):
            raise self._label_error(at)
        if isinstance(at, datetime):
            return point.committed_at is None or at > point.committed_at
        return at > point.commit_ts

    def check_unpinned(self) -> None:
        """Reject a read that cannot be served at a point."""
        if self.point is not None:
            raise self._pinned_error("cannot use this method, which only reads the present")

    # -- Writes -----------------------------------------------------------------------------------

    def write_claims(self) -> tuple[HeldLease, ...]:
        """Return the claims that a write must require, or reject the write."""
        if self.point is not None:
            raise self._pinned_error("is read-only, so nothing was written")
        return self.claims

    def transaction(self, metadata: Mapping[str, Any]) -> BaseTransaction:
        """Begin a transaction for system records."""
        encoded = requests.metadata(**metadata)
        return BaseTransaction(self.namespace, None, encoded, self.write_claims())

    def check_unfenced(self) -> None:
        """Reject a change that is not a transaction, and so cannot require a claim."""
        if claims := self.write_claims():
            raise InvalidRequestError(
                f"a change to the cluster cannot require {claims[0]}, so nothing was changed; use"
                " the client that created the claim"
            )

    def _pinned_error(self, problem: str) -> InvalidRequestError:
        commit_ts = self.point and self.point.commit_ts
        return InvalidRequestError(
            f"this client is pinned to commit {commit_ts} and {problem}; use the client that"
            " created it"
        )
