"""The contents and the JSON format of a dump: an agent's state at one commit.

The file maps each key to its value (`value_base64` for bytes), attachment, `ttl_us`, version and
commit_ts, and to the commit_ts of the snapshot. The empty key, which no agent can have, holds the
rest:

    format                the version of this format; 1 if it is omitted, as this release does
    ownerships            the declarations of owned keys
    attributes, sort_key  what `find_agents` finds the agent by
    commits               only if a declaration has `history`: for each commit that wrote a key of
                          the dump, its metadata and how the earlier values changed up to it
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from itertools import islice
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple, Self

import click
import msgspec

from statehouse import Snapshot, StateResult
from statehouse._shared import text_files
from statehouse._values import codec
from statehouse._values.embedding import Attached
from statehouse.cli.commands.json_stream import JsonStream, JsonStreamError
from statehouse.cli.common import output
from statehouse.errors import InvalidRequestError, ManagedKeyError, TrimmedError
from statehouse.limits import DUMP_RECORD_CHARS_MAX, GET_MANY_KEYS_MAX, TTL_US_MAX, TTL_US_MIN
from statehouse.models import Ownership
from statehouse.models.state import us_of_datetime, value_to_dict

if TYPE_CHECKING:
    from statehouse import Statehouse

_FORMAT: Final = 1
_HEADER: Final = ""
_PAGE_KEYS: Final = 32
"""Few, because each value may be large."""
_OUTLINE_PAGE_KEYS: Final = 4096
_MICROSECOND: Final = timedelta(microseconds=1)
_METADATA_FIELDS: Final = ("actor", "reason", "run_id", "tool_call_id")
"""`caused_by` and `extra` are left out: they may name commits, which another cluster lacks."""


class Entry(NamedTuple):
    """A write or a delete, with its approximate size."""

    key: str
    value: Any = None
    attachment: bytes = b""
    size_bytes: int = 0
    is_delete: bool = False
    ttl: timedelta | None = None


class Commit(NamedTuple):
    """Changes to make in this order."""

    entries: list[Entry]
    metadata: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Dump:
    """A parsed dump."""

    entries: list[Entry]
    """The agent's keys."""
    ownerships: list[Ownership] = field(default_factory=list)
    attributes: dict[str, list[str]] = field(default_factory=dict)
    sort_key: int | None = None
    commits: list[Commit] = field(default_factory=list)
    """If not empty, how to build up those keys in an empty agent."""


# -- Writing


@dataclass(frozen=True, slots=True)
class Selection:
    """The keys to dump. Each method reads them anew, because they need not fit in memory."""

    client: Statehouse
    agent_id: str
    commit_ts: int
    prefix: str
    key_count: int = 0
    """How many there were before anything else was read."""

    @classmethod
    def of(cls, client: Statehouse, agent_id: str, commit_ts: int, prefix: str) -> Self:
        """Select an agent's keys with a prefix, as of a commit."""
        selection = cls(client, agent_id, commit_ts, prefix)
        return replace(selection, key_count=selection._count_keys())

    def pages(self) -> Iterator[list[tuple[StateResult, timedelta | None]]]:
        """Yield the records with their TTLs, a few at a time. Then raise if one was erased."""
        scan = self.client.tooling.scan_with_ttls(self.agent_id, self.prefix, at=self.commit_ts)
        with closing(scan):
            while page := list(islice(scan, _PAGE_KEYS)):
                yield page
        # Only an erasure changes the past. It may also have taken keys that the scan had passed.
        if self._count_keys() != self.key_count:
            raise overtaken_error(self.agent_id)

    def outline(self) -> Iterator[StateResult]:
        """Yield the records without their values."""
        after = ""
        while rows := self.client.scan_prefix(
            self.agent_id,
            self.prefix,
            at=self.commit_ts,
            after=after,
            limit=_OUTLINE_PAGE_KEYS,
            preview_bytes=0,
        ):
            yield from rows
            after = rows[-1].key

    def keys(self) -> Iterator[str]:
        """Yield the keys."""
        after = ""
        while keys := self.client.list_keys(
            self.agent_id,
            prefix=self.prefix,
            at=self.commit_ts,
            after=after,
            limit=_OUTLINE_PAGE_KEYS,
        ):
            yield from keys
            after = keys[-1]

    def _count_keys(self) -> int:
        from statehouse._toolkit.selecting import count_keys  # Slow to import.
        from statehouse._toolkit.views import inline_view, run_inline

        view = inline_view(self.client)
        return run_inline(count_keys(view, self.agent_id, self.prefix, self.commit_ts))


def overtaken_error(agent_id: str) -> click.ClickException:
    """Return the error for a dump that would have values which are erased by now."""
    return click.ClickException(
        f"values of {agent_id!r} were erased during the dump, so no file was written. Discard any"
        " output, and run it again"
    )


def write_json(file: IO[str], selection: Selection) -> int:
    """Write a dump, and return its number of keys.

    Raises ManagedKeyError, before anything is written, if the dump could not be loaded.
    """
    header = _header_of_part(selection) if selection.prefix else _header(selection)
    header = {name: part for name, part in header.items() if part not in ([], None)}
    members: dict[str, Any] = {_HEADER: header} if header else {}
    count = 0
    for page in selection.pages():
        for row, ttl in page:
            record = members[row.key] = _record(row)
            record["served_at"] = selection.commit_ts
            if ttl is not None:
                record["ttl_us"] = ttl // _MICROSECOND
        # The pages are the members of one object, so only the first has a brace.
        file.write(("," if count else "{") + _indented(members)[1:].removesuffix("\n}"))
        members, count = {}, count + len(page)
    # The earlier values may have been erased on their own. Reading them raises if so.
    for commit in header.get("commits", ()):
        keys, at = list(commit["written"]), commit["commit_ts"]
        list(_read(selection.client, selection.agent_id, keys, at, preview_bytes=0))
    file.write("\n}\n" if count else _indented(members) + "\n")
    return count


def _indented(members: dict[str, Any]) -> str:
    # With `indent`, the standard library does without its fast encoder.
    return msgspec.json.format(output.json_text(members), indent=2)


def _header(selection: Selection) -> dict[str, Any]:
    ownerships = selection.client.ownerships.list(selection.agent_id, at=selection.commit_ts)
    for ownership in ownerships:
        ownership.check("load", selection.agent_id, selection.keys())
    prefixes = sorted({prefix for ownership in ownerships for prefix in ownership.history})
    return {
        "ownerships": [ownership.to_dict() for ownership in ownerships],
        **_attributes(selection),
        "commits": list(_commits(selection, prefixes)) if prefixes else [],
    }


def _header_of_part(selection: Selection) -> dict[str, Any]:
    """Leave out the attributes and earlier commits, which would tell of the agent's other keys."""
    declared = selection.client.ownerships.list(selection.agent_id, at=selection.commit_ts)
    ownerships = [item for item in declared if any(map(item.covers, selection.keys()))]
    for ownership in ownerships:
        ownership.check("load", selection.agent_id, selection.keys())
        if ownership.history or "partial rollback" not in ownership.allows:
            raise ManagedKeyError(
                f"the prefix selects keys of the {ownership.name} of agent {selection.agent_id!r},"
                " which can be loaded only as a whole; nothing was written. Omit --prefix, or"
                " use --format text"
            )
    return {"ownerships": [ownership.to_dict() for ownership in ownerships]}


def ttls_of(client: Statehouse, snapshot: Snapshot) -> dict[str, timedelta]:
    """Return the TTLs that a snapshot's values were written with, for those that have one."""
    keys, ttls = list(snapshot.records), dict[str, timedelta]()
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        batch = keys[start : start + GET_MANY_KEYS_MAX]
        ttls |= client.tooling.get_ttls(snapshot.agent_id, batch, at=snapshot.commit_ts)
    return ttls


def _record(row: StateResult) -> dict[str, Any]:
    record = value_to_dict(row.value) | {"version": row.version, "commit_ts": row.commit_ts}
    if row.attachment:
        record["attachment"] = base64.b64encode(row.attachment).decode()
    return record


def _attributes(selection: Selection) -> dict[str, Any]:
    client, agent, at = selection.client, selection.agent_id, selection.commit_ts
    attributes = client.get_attributes(agent, at=at)
    if not attributes:
        return {}
    for found in client.find_agents(attributes, prefix=agent):
        if found.agent_id == agent and found.commit_ts <= at:
            return {"attributes": attributes, "sort_key": found.sort_key}
    # The index has only the present. Like the default sort key, use the time of the last write.
    times_us = (us_of_datetime(row.committed_at) for row in selection.outline() if row.committed_at)
    return {"attributes": attributes, "sort_key": max(times_us, default=None)}


def _commits(selection: Selection, prefixes: list[str]) -> Iterator[dict[str, Any]]:
    """Yield what the keys with these prefixes held at each commit that wrote a current key."""
    client, agent = selection.client, selection.agent_id
    current = {row.key: row.commit_ts for row in selection.outline()}
    earlier: dict[str, int] = {}
    for at in sorted({selection.commit_ts, *current.values()}):
        reached = {key for key in earlier if key in current and current[key] <= at}
        previous, earlier = earlier, {}
        for key, commit_ts in _written_at(client, agent, prefixes, at).items():
            if key not in current or current[key] > at:
                earlier[key] = commit_ts
        changed = [key for key in earlier if earlier[key] != previous.get(key)]
        yield {
            "commit_ts": at,
            "metadata": _metadata(client, agent, at),
            "deleted": sorted(previous.keys() - earlier.keys() - reached),
            "written": {row.key: _record(row) for row in _read(client, agent, changed, at)},
        }


def _written_at(client: Statehouse, agent: str, prefixes: list[str], at: int) -> dict[str, int]:
    """Return the commit_ts of each value as of a commit. Erased and trimmed ones stay lost."""
    commits: dict[str, int] = {}
    for prefix in prefixes:
        with suppress(TrimmedError):
            rows = client.scan_prefix(agent, prefix, at=at, preview_bytes=0)
            commits |= {row.key: row.commit_ts for row in rows}
    return commits


def _read(
    client: Statehouse, agent: str, keys: list[str], at: int, **options: Any
) -> Iterator[StateResult]:
    for start in range(0, len(keys), GET_MANY_KEYS_MAX):
        batch = keys[start : start + GET_MANY_KEYS_MAX]
        for row in client.get_many(agent, batch, at=at, **options).values():
            if not row.exists:
                raise overtaken_error(agent)
            yield row


def _metadata(client: Statehouse, agent: str, commit_ts: int) -> dict[str, str]:
    with suppress(TrimmedError):
        for event in list(client.replay(agent, commit_ts, commit_ts, preview_bytes=0)):
            fields = event.metadata.to_dict()
            return {name: fields[name] for name in _METADATA_FIELDS if name in fields}
    return {}


# -- Reading


def parse(file: IO[bytes]) -> Dump:
    """Read a dump. Raises ClickException if it is malformed."""
    try:
        with text_files.decoding(file, "FILE") as text:
            stream = JsonStream(text, DUMP_RECORD_CHARS_MAX)
            document = _read_document(stream)
            stream.end()
    except text_files.NotUtf8Error as error:
        raise click.ClickException(f"{error}. Nothing was written") from None
    except ValueError as error:
        raise click.ClickException(
            f"FILE is not a JSON dump: {error}. Nothing was written. Create one with"
            " `statehousectl dump`, without --history"
        ) from None
    header = document.pop(_HEADER, {})
    entries = [_entry(key, record) for key, record in document.items()]
    try:
        ownerships = [Ownership(**fields) for fields in header.get("ownerships", ())]
        commits = _parse_commits(header.get("commits", ()), document, entries, ownerships)
        attributes = dict(header.get("attributes", {}))
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise click.ClickException(f'FILE is not a dump: "" is malformed: {error!r}') from None
    return Dump(entries, ownerships, attributes, header.get("sort_key"), commits)


def _read_document(stream: JsonStream) -> dict[str, Any]:
    return {
        key: _read_header(stream) if key == _HEADER else _read_record(stream, key)
        for key in stream.names()
    }


def _read_header(stream: JsonStream) -> dict[str, Any]:
    """Read `commits` record by record too, since it may hold a thread's whole history."""
    header: dict[str, Any] = {}
    for name in stream.names():
        if name == "commits":
            header[name] = [_read_commit(stream) for _ in stream.elements()]
        else:
            header[name] = stream.value()
        if header.get("format", _FORMAT) != _FORMAT:
            raise click.ClickException(
                f"FILE has format {header['format']!r:.60}, but this release reads {_FORMAT};"
                " nothing was written. Use the release that wrote it, or a later one"
            )
    return header


def _read_commit(stream: JsonStream) -> dict[str, Any]:
    commit: dict[str, Any] = {}
    for name in stream.names():
        if name == "written":
            commit[name] = {key: _read_record(stream, key) for key in stream.names()}
        else:
            commit[name] = stream.value()
    return commit


def _read_record(stream: JsonStream, key: str) -> dict[str, Any]:
    try:
        record = stream.value()
    except (JsonStreamError, UnicodeDecodeError):
        raise
    except ValueError as error:
        raise _refusal(key, error) from None
    if not isinstance(record, dict) or "value" not in record:
        raise click.ClickException(
            f"FILE is not a dump: {key!r:.200} has no value. Nothing was written. Create one with"
            " `statehousectl dump`, without --history"
        )
    return record


def _refusal(key: str, error: Exception) -> click.ClickException:
    return click.ClickException(f"key {key!r:.200} cannot be loaded: {error}. Nothing was written")


def _entry(key: str, record: dict[str, Any]) -> Entry:
    """Check all that a write would, so that a bad key does not stop the load halfway."""
    from statehouse._client.wire.requests import checked_name  # Slow to import.

    encoded = record.get("value_base64")
    try:
        value = record["value"] if encoded is None else base64.b64decode(encoded, validate=True)
        attachment = base64.b64decode(record.get("attachment", ""), validate=True)
    except (TypeError, ValueError) as error:
        raise click.ClickException(f"FILE is not a dump: {key!r} is not base64: {error}") from None
    try:
        size = len(checked_name(key, "it").encode())
        size += codec.encode(Attached(value, attachment)).size_bytes
    except InvalidRequestError as error:
        raise _refusal(key, error) from None
    return Entry(key, value, attachment, size, ttl=_ttl(key, record.get("ttl_us")))


def _ttl(key: str, ttl_us: Any) -> timedelta | None:
    if ttl_us is None:
        return None
    if not isinstance(ttl_us, int) or not TTL_US_MIN <= ttl_us <= TTL_US_MAX:
        raise click.ClickException(f"FILE is not a dump: {key!r} has the ttl_us {ttl_us!r:.60}")
    return ttl_us * _MICROSECOND


def _parse_commits(
    items: Any, document: dict[str, Any], entries: list[Entry], ownerships: list[Ownership]
) -> list[Commit]:
    commits = {
        item["commit_ts"]: Commit(
            [Entry(key, is_delete=True) for key in item["deleted"]]
            + [_entry(key, record) for key, record in item["written"].items()],
            {name: text for name, text in item["metadata"].items() if name in _METADATA_FIELDS},
        )
        for item in items
    }
    # A commit may be split into several transactions, so the keys that others refer to go first.
    prefixes = tuple(prefix for ownership in ownerships for prefix in ownership.history)
    ordered = sorted(entries, key=lambda entry: not entry.key.startswith(prefixes))
    for entry in ordered if commits else ():
        commits[document[entry.key]["commit_ts"]].entries.append(entry)
    return list(commits.values())
