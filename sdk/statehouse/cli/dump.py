"""The `dump` and `load` commands: export an agent's state to a file, and import it.

The JSON format maps each key to its value (`value_base64` for bytes), version and commit_ts, and to
the commit_ts of the snapshot. `--history` uses the format in history_file.py instead.

`load` writes each key once, in transactions of bounded size. Every write is conditional on the
key's version at the start of the load, so concurrent writes are never overwritten.
"""

import base64
import binascii
import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple

import click
from statehouse_platform.files import allow_rename, sync, sync_directory

from statehouse._values.embedding import Attached
from statehouse.cli import history_file, output
from statehouse.cli.settings import (
    Point,
    Settings,
    at_option,
    command,
    connection_options,
    namespace_option,
    reason_option,
)
from statehouse.models.diff import same
from statehouse.models.state import Snapshot, value_to_dict

# Well below the transaction limits, so that a batch with one large value still fits.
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
    help='File to write atomically. Defaults to stdout ("-").',
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["json", "text"]),
    help="Output format. Only json, the default, can be loaded again.",
)
@at_option("Export at this point")
@click.option("--history", is_flag=True, help="Export all events with proofs, for `verify --file`.")
@connection_options
@click.pass_obj
def dump(
    settings: Settings,
    agent: str,
    target: Path | None,
    file_format: str | None,
    at: Point | None,
    history: bool,
) -> None:
    """Export the state or history of AGENT."""
    if history and file_format:
        raise click.UsageError("--history and --format are mutually exclusive")
    if target == Path("-"):
        target = None
    client = settings.client
    if history:
        with _open_output(target) as file:
            head = client.head(at, agent_id=agent)
            events = client.replay(agent, end_ts=head.commit_ts, with_proof=True)
            count = history_file.write(file, settings.namespace, agent, head, events)
            if target and not count:
                settings.require_agent(agent)
        output.note(f"{count} events of {agent} up to commit_ts {head.commit_ts}")
        return
    snapshot = client.snapshot(agent, at=at)
    if target and not snapshot.records:
        settings.require_agent(agent)
    text = _text(snapshot) if file_format == "text" else _json(snapshot)
    with _open_output(target) as file:
        file.write(text + "\n")
    destination = f", in {target}" if target else ""
    output.note(
        f"{len(snapshot.records)} keys of {agent} at commit_ts {snapshot.commit_ts}{destination}"
    )


@contextmanager
def _open_output(target: Path | None) -> Iterator[IO[str]]:
    """Yield stdout, or a file that replaces `target` atomically on success."""
    if target is None:
        yield sys.stdout
        output.sync_stdout()
        return
    if target.exists() and not target.is_file():
        # A device or a pipe, which a rename would replace with a regular file.
        with target.open("w", encoding="utf-8") as stream:
            yield stream
        return
    target = target.resolve()
    # In the target's directory, because a rename cannot cross file systems.
    with tempfile.NamedTemporaryFile(
        "w", encoding="utf-8", dir=target.parent, prefix=f".{target.name}.", delete=False
    ) as temporary:
        try:
            yield temporary
            temporary.flush()
            sync(temporary.fileno())
            allow_rename(temporary)
            Path(temporary.name).replace(target)
        except BaseException:
            allow_rename(temporary)
            Path(temporary.name).unlink(missing_ok=True)
            raise
    sync_directory(target.parent)


def _json(snapshot: Snapshot) -> str:
    document = {
        key: value_to_dict(record.value)
        | {"version": record.version, "commit_ts": record.commit_ts}
        | {"served_at": snapshot.commit_ts}
        | (
            {"attachment": base64.b64encode(record.attachment).decode()}
            if record.attachment
            else {}
        )
        for key, record in snapshot.records.items()
    }
    return output.json_text(document, indent=2)


def _text(snapshot: Snapshot) -> str:
    head = f"agent {snapshot.agent_id}, namespace {snapshot.namespace}"
    lines = [output.escape(f"# {head}, commit_ts {snapshot.commit_ts}")]
    for key, record in snapshot.records.items():
        encoded = json.dumps(value_to_dict(record.value), ensure_ascii=False)
        lines.append(output.escape(f"{key}  v={record.version}  ts={record.commit_ts}  {encoded}"))
    return "\n".join(lines)


# -- Loading


class Entry(NamedTuple):
    """A key to write, with its approximate size."""

    key: str
    value: Any
    size_bytes: int
    attachment: bytes


@command("agent")
@click.argument("file", type=click.File("r", encoding="utf-8"))
@click.option(
    "--merge",
    is_flag=True,
    help="Allow loading into an agent that has keys. Keys in FILE are overwritten; others remain.",
)
@reason_option
def load(settings: Settings, agent: str, file: IO[str], merge: bool) -> None:
    """Import a dump into AGENT.

    If FILE is "-", it is read from stdin. Fails if the agent already has keys, unless --merge is
    given. To resume an interrupted load, run it again with --merge.
    """
    entries = list(_entries(file))
    before = settings.client.snapshot(agent)
    if before.records and not merge:
        raise click.ClickException(
            f"agent {agent!r} has {len(before.records)} keys: "
            "load into another agent, or use --merge"
        )
    changed = [entry for entry in entries if _differs(entry, before)]
    # After an interrupted load, the agent has only keys from the file.
    has_only_dump_keys = len(before.records) == len(entries) - len(changed)
    settings.client.ownerships.check(
        agent, (entry.key for entry in changed), "load" if has_only_dump_keys else "merge"
    )
    commits = _write(settings, agent, changed, before)
    summary = {"agent_id": agent, "keys": len(entries), "written": len(changed)}
    unchanged = len(entries) - len(changed)
    text = f"wrote {len(changed)} keys to {agent}, {unchanged} unchanged"
    settings.show(summary | {"commits": commits}, text)


def _entries(file: IO[str]) -> Iterator[Entry]:
    try:
        document = json.load(file)
    except (ValueError, RecursionError) as error:
        raise click.ClickException(
            f"FILE is not a JSON dump: {error}; create one with `statehousectl dump`, without "
            "--history"
        ) from None
    if not isinstance(document, dict):
        raise click.ClickException("FILE is not a dump: expected a JSON object")
    for key, record in document.items():
        if not isinstance(record, dict) or "value" not in record:
            raise click.ClickException(f"FILE is not a dump: {key!r} has no value")
        encoded = record.get("value_base64")
        try:
            value = record["value"] if encoded is None else base64.b64decode(encoded, validate=True)
            attachment = base64.b64decode(record.get("attachment", ""), validate=True)
        except (TypeError, binascii.Error) as error:
            raise click.ClickException(
                f"FILE is not a dump: {key!r} is not base64: {error}"
            ) from None
        size = len(value) if isinstance(value, bytes) else len(json.dumps(value))
        size += len(key.encode(errors="replace")) + len(attachment)
        yield Entry(key, value, size, attachment)


def _differs(entry: Entry, before: Snapshot) -> bool:
    existing = before.records.get(entry.key)
    return (
        existing is None
        or not same(existing.value, entry.value)
        or existing.attachment != entry.attachment
    )


def _write(settings: Settings, agent: str, entries: list[Entry], before: Snapshot) -> list[int]:
    commits: list[int] = []
    written = 0
    try:
        for batch in _batches(entries):
            tx = settings.client.begin_transaction(**settings.metadata)
            for entry in batch:
                existing = before.records.get(entry.key)
                value = Attached(entry.value, entry.attachment)
                if existing is None:
                    tx.write(agent, entry.key, value, if_absent=True)
                else:
                    tx.write(agent, entry.key, value, if_unchanged_since=before.commit_ts)
            commits.append(tx.commit())
            written += len(batch)
    except BaseException:  # including KeyboardInterrupt
        output.note(f"stopped after {written} of {len(entries)} keys; use --merge to resume")
        raise
    return commits


def _batches(entries: list[Entry]) -> Iterator[list[Entry]]:
    batch: list[Entry] = []
    size_bytes = 0
    for entry in entries:
        is_full = size_bytes + entry.size_bytes > BATCH_BYTES_MAX or len(batch) == BATCH_KEYS_MAX
        if batch and is_full:
            yield batch
            batch, size_bytes = [], 0
        batch.append(entry)
        size_bytes += entry.size_bytes
    if batch:
        yield batch
