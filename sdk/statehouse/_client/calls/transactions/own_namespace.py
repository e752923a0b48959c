"""Notes which of a commit's namespaces is the transaction's own, without naming it.

Whoever sees one part of a commit sees its metadata, and a namespace can be a tenant's name. So the
note is a position among the namespaces that the commit has, in sorted order, as in `2/3`.
"""

from collections.abc import Collection

from statehouse_proto.v2 import state_pb2 as state


def note(own: str, encoded_request: bytes) -> str:
    """Return the note for a commit request. It is `none` if it has nothing in `own`."""
    request = state.CommitRequest.FromString(encoded_request)
    parts = request.operations, request.preconditions, request.ranges, request.observations
    return _notes({row.namespace for rows in parts for row in rows}).get(own, "none")


def named_by(text: str, namespaces: Collection[str]) -> str | None:
    """Return the one of a commit's namespaces that a note means, or None if it is not there."""
    return next((name for name, its_note in _notes(namespaces).items() if its_note == text), None)


def _notes(namespaces: Collection[str]) -> dict[str, str]:
    count = len(namespaces)
    return {name: f"{position}/{count}" for position, name in enumerate(sorted(namespaces), 1)}
