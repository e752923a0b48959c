"""Collects a transaction's provenance: the versions it read, and links to its other causes.

An `address` is an encoded namespace, agent id and key, from `commits.key_address`.
"""

from typing import Final

from statehouse_proto.v2 import state_pb2 as state

from statehouse import limits
from statehouse._client.calls.transactions import own_namespace
from statehouse._client.wire import commits
from statehouse._shared.replicated import markers
from statehouse.models.events import TRUNCATED

_SPARE_BYTES: Final = 128
"""Room for the marker of truncated provenance."""


class Provenance:
    """Encoded request fields, without duplicates and within the server's limits."""

    def __init__(self) -> None:
        self.is_truncated = False
        self.names_another_namespace = False
        self._fields: dict[tuple[bytes, int | None], bytes] = {}
        self._size_bytes = 0
        self._points: dict[str, set[int]] = {}
        """The points of reads that no observation shows, by their entry of `extra`."""
        self.entries: dict[str, str] = {}
        """Other entries of `extra` that a rerun needs."""

    def __len__(self) -> int:
        return len(self._fields)

    def note_point(self, name: str, read_at: int) -> None:
        """Record the point of a read in an entry of `extra`, so that a rerun can repeat it."""
        self._points.setdefault(name, set()).add(read_at)

    def observe(self, address: bytes, version: int, read_at: int, rank: int) -> None:
        """Record that the transaction read this version of a key at commit_ts `read_at`."""
        self._add(address, version, commits.observation(address, version, read_at, rank))

    def link(self, address: bytes) -> None:
        """Record as causes the commits that write keys with the prefix in `address`."""
        self._add(address, None, commits.link(address))

    def _add(self, address: bytes, version: int | None, field: bytes) -> None:
        if (address, version) in self._fields:
            return
        size_bytes = self._size_bytes + len(address)
        is_full = len(self._fields) == limits.PROVENANCE_ENTRIES_MAX
        if is_full or size_bytes > limits.PROVENANCE_BYTES_MAX:
            self.is_truncated = True
            return
        self._fields[address, version] = field
        self._size_bytes = size_bytes

    def fields(self, namespace: str, others: list[bytes], metadata: bytes | None) -> list[bytes]:
        """Return the fields to add to a request that has these `others`, and this metadata."""
        fields = list(self._fields.values())
        if self.names_another_namespace:
            request = b"".join([*others, *fields])
            self.entries[markers.NAMESPACE] = own_namespace.note(namespace, request)
        if self._points or self.entries:
            entries = {name: " ".join(map(str, sorted(at))) for name, at in self._points.items()}
            points = state.Metadata(extra=entries | self.entries).SerializeToString()
            # They must not fail a commit whose own metadata is close to the limit.
            if len(metadata or b"") + len(points) + _SPARE_BYTES <= limits.METADATA_BYTES_MAX:
                fields.append(commits.field(commits.METADATA, points))
        if self.is_truncated:
            extra = state.Metadata.FromString(metadata or b"").extra
            extra_with_marker = markers.kept_entries({TRUNCATED: "true"}, extra)
            # Protobuf merges a repeated message field into the earlier one.
            marker = state.Metadata(extra=extra_with_marker).SerializeToString()
            fields.append(commits.field(commits.METADATA, marker))
        return fields
