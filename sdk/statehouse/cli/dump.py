"""`dump` and `load`: write the state of an agent to a file, and back into an agent.

The JSON form maps each key to its value, version and commit_ts, and to the commit_ts the whole dump
speaks for; raw bytes stand in value_base64. With --history it is the events with their proofs, in
the form of history_file.py.

`load` writes in bounded transactions, each key exactly once. Every write demands that the key is
still as it was when the load began, so it never overwrites what somebody else wrote meanwhile.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple

import click

from statehouse._durability import sync_directory
from statehouse.cli import history_file, output
from statehouse.cli.settings import (
    Point,
    Settings,
    at_option,
    command,
    namespace_option,
    reason_option,
)
from statehouse.managed import check_unmanaged
from statehouse.models.diff import same
from statehouse.models.state import value_to_dict

if TYPE_CHECKING:
    from collections.abc import Iterator

    from statehouse.models.state import Snapshot

# Well below what one transaction may hold, so that a single large value still fits.
BATCH_KEYS_MAX = 256
BATCH_BYTES_MAX = 1024 * 1024


@click.command()
@click.argument("agent")
@namespace_option
@click.option(
    "-o",
    "--output",
    "target",
    type=click.Path(dir_okay=False, writable=True, allow_dash=True, path_type=Path),
    help="The file to write, whole or not at all; standard output by default, or for -.",
)
@click.option(
    "--format",
    "form",
    type=click.Choice(["json", "text"]),
    help="json, the default, can be loaded again; text is for reading.",
)
@at_option("As it was")
@click.option("--history", is_flag=True, help="All events, with proofs, for `verify --file`.")
@click.pass_obj
def dump(
    settings: Settings,
    agent: str,
    target: Path | None,
    form: str | None,
    at: Point | None,
    history: bool,
) -> None:
    """Write the live keys of AGENT at one point, or its history."""
    if history and form:
        raise click.UsageError("--history has a form of its own: leave out --format")
    if target == Path("-"):
        target = None
    client = settings.client
    if history:
        with _whole(target) as file:
            head = client.head(at, agent_id=agent)
            events = client.replay(agent, end_ts=head.commit_ts, with_proof=True)
            count = history_file.write(file, settings.namespace, agent, head, events)
            if target and not count:
                settings.check_known(agent)
        output.note(f"{count} events of {agent} up to commit_ts {head.commit_ts}")
        return
    snapshot = client.snapshot(agent, at=at)
    if target and not snapshot.records:
        settings.check_known(agent)
    text = _text(snapshot) if form == "text" else _json(snapshot)
    with _whole(target) as file:
        file.write(text + "\n")
    where = f", in {target}" if target else ""
    output.note(f"{len(snapshot.records)} keys of {agent} at commit_ts {snapshot.commit_ts}{where}")


@contextmanager
def _whole(target: Path | None) -> Iterator[IO[str]]:
    """Standard output, or a file that appears whole or not at all."""
    if target is None:
        yield sys.stdout
        output.sync_stdout()
        return
    if target.exists() and not target.is_file():
        # A device or a pipe: a rename would put a file in its place.
        with target.open("w", encoding="utf-8") as stream:
            yield stream
        return
    target = target.resolve()
    # Beside the target, so that the last step is a rename within one file system.
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", dir=target.parent, prefix=f".{target.name}.", delete=False
    ) as scratch:
        try:
            yield scratch
            scratch.flush()
            os.fsync(scratch.fileno())
            Path(scratch.name).replace(target)
        except BaseException:
            Path(scratch.name).unlink(missing_ok=True)
            raise
    sync_directory(target.parent)


def _json(snapshot: Snapshot) -> str:
    document = {
        key: value_to_dict(record.value)
        | {"version": record.version, "commit_ts": record.commit_ts}
        | {"served_at": snapshot.commit_ts}
        for key, record in snapshot.records.items()
    }
    return output.json_text(document, indent=2)


def _text(snapshot: Snapshot) -> str:
    head = f"agent {snapshot.agent_id}, namespace {snapshot.namespace}"
    lines = [output.plain(f"# {head}, commit_ts {snapshot.commit_ts}")]
    for key, record in snapshot.records.items():
        shown = json.dumps(value_to_dict(record.value), ensure_ascii=False)
        lines.append(output.plain(f"{key}  v={record.version}  ts={record.commit_ts}  {shown}"))
    return "\n".join(lines)


# -- Loading


class Entry(NamedTuple):
    """One key to write, and about how many bytes it takes."""

    key: str
    value: Any
    size_bytes: int


@command("agent")
@click.argument("file", type=click.File("r", encoding="utf-8"))
@click.option(
    "--merge",
    is_flag=True,
    help="Into an agent that has keys: others stay, those of FILE are replaced where they differ.",
)
@reason_option
def load(settings: Settings, agent: str, file: IO[str], merge: bool) -> None:
    """Write the keys of a dump into AGENT. FILE - is standard input.

    An agent that has keys is refused unless --merge is given. An interrupted load is finished by
    the same command with --merge.
    """
    entries = list(_entries(file))
    before = settings.client.snapshot(agent)
    if before.records and not merge:
        raise click.ClickException(
            f"agent {agent!r} has {len(before.records)} keys: "
            "load into another agent, or give --merge"
        )
    changed = [entry for entry in entries if _differs(entry, before)]
    # An interrupted load has left nothing but keys of the file.
    is_fresh = len(before.records) == len(entries) - len(changed)
    check_unmanaged("load" if is_fresh else "merge", agent, (entry.key for entry in changed))
    commits = _write(settings, agent, changed, before)
    summary = {"agent_id": agent, "keys": len(entries), "written": len(changed)}
    unchanged = len(entries) - len(changed)
    text = f"wrote {len(changed)} keys to {agent}, {unchanged} were so already"
    settings.show(summary | {"commits": commits}, text)


def _entries(file: IO[str]) -> Iterator[Entry]:
    try:
        document = json.load(file)
    except (ValueError, RecursionError) as error:
        raise click.ClickException(
            f"FILE is not a dump in JSON: {error}; write one with `statehousectl dump`, without "
            "--history"
        ) from None
    if not isinstance(document, dict):
        raise click.ClickException("FILE is not a dump: it holds no map of keys")
    for key, record in document.items():
        if not isinstance(record, dict) or "value" not in record:
            raise click.ClickException(f"FILE is not a dump: {key!r} has no value")
        encoded = record.get("value_base64")
        try:
            value = record["value"] if encoded is None else base64.b64decode(encoded, validate=True)
        except (TypeError, binascii.Error) as error:
            raise click.ClickException(
                f"FILE is not a dump: {key!r} is not base64: {error}"
            ) from None
        size = len(value) if isinstance(value, bytes) else len(json.dumps(value))
        yield Entry(key, value, size + len(key.encode(errors="replace")))


def _differs(entry: Entry, before: Snapshot) -> bool:
    there = before.records.get(entry.key)
    return there is None or not same(there.value, entry.value)


def _write(settings: Settings, agent: str, entries: list[Entry], before: Snapshot) -> list[int]:
    commits: list[int] = []
    written = 0
    try:
        for batch in _batches(entries):
            tx = settings.client.begin_transaction(**settings.about)
            for entry in batch:
                there = before.records.get(entry.key)
                if there is None:
                    tx.write(agent, entry.key, entry.value, if_absent=True)
                else:
                    tx.write(agent, entry.key, entry.value, if_version=there.version)
            commits.append(tx.commit())
            written += len(batch)
    except BaseException:  # Ctrl-C, too
        output.note(f"stopped after {written} of {len(entries)} keys; --merge goes on there")
        raise
    return commits


def _batches(entries: list[Entry]) -> Iterator[list[Entry]]:
    batch: list[Entry] = []
    size_bytes = 0
    for entry in entries:
        full = size_bytes + entry.size_bytes > BATCH_BYTES_MAX or len(batch) == BATCH_KEYS_MAX
        if batch and full:
            yield batch
            batch, size_bytes = [], 0
        batch.append(entry)
        size_bytes += entry.size_bytes
    if batch:
        yield batch
