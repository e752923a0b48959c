"""The `dump` and `load` commands: export an agent's state to a file, and import it.

dump_file.py defines the JSON format. `--history` uses the format in history_file.py instead.

`load` writes in transactions of bounded size. Every write is conditional on the key being as the
load found or left it, so concurrent writes are never overwritten. Every transaction also requires
that the agent was not removed or erased meanwhile, which would leave only some of the keys.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from statehouse._client.algorithms.verify import body_of
from statehouse._shared.command_line import Command, UserFile, UserPath
from statehouse._shared.replicated import markers
from statehouse._shared.replicated.name_boundary import may_cut
from statehouse._toolkit.private_files import replacing
from statehouse._values.embedding import Attached
from statehouse._values.formatting import counted
from statehouse.cli.commands import dump_file
from statehouse.cli.commands.dump_file import Commit, Dump, Entry, Selection
from statehouse.cli.common import history_file, output
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    command,
    connection_options,
    creates_database,
    namespace_option,
    partial_names_option,
    reason_option,
)
from statehouse.errors import ConflictError
from statehouse.models.diff import same
from statehouse.models.events import ReplayEvent
from statehouse.models.ownership import GenericOperation
from statehouse.models.state import Snapshot, value_to_dict

if TYPE_CHECKING:
    from statehouse import Statehouse, Transaction

# Well below the transaction limits, so that a batch with one large value still fits.
BATCH_KEYS_MAX = 256
BATCH_BYTES_MAX = 1024 * 1024

_AGENTS_NAMED_MAX = 3


@click.command(cls=Command)
@click.argument("agent")
@namespace_option
@click.option(
    "-o",
    "--output",
    "target",
    type=UserPath(dir_okay=False, writable=True, allow_dash=True, path_type=Path),
    help='File to write atomically. Defaults to stdout ("-").',
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["json", "text"]),
    help="Output format. Only json, the default, can be loaded again.",
)
@at_option("Export at this point")
@click.option("--prefix", default="", help="Only keys with this prefix.")
@partial_names_option
@click.option("--history", is_flag=True, help="Export all events with proofs, for `verify --file`.")
@connection_options
@click.pass_obj
def dump(
    settings: Settings,
    agent: str,
    target: Path | None,
    file_format: str | None,
    at: Point | None,
    *,
    prefix: str,
    partial_names: bool,
    history: bool,
) -> None:
    """Export the state or history of AGENT."""
    if history and file_format:
        raise click.UsageError("--history and --format are mutually exclusive")
    if history and prefix:
        raise click.UsageError("--history proves all events of AGENT, so it takes no --prefix")
    if target == Path("-"):
        target = None
    client = settings.client
    if history:
        with _open_output(target) as file:
            head = client.head(at, agent_id=agent)
            events = _proven_events(client, agent, head.commit_ts)
            count = history_file.write(
                file,
                settings.namespace,
                agent,
                head,
                _warning_of_other_agents(events, settings.namespace, agent),
            )
            if target and not count:
                settings.require_agent(agent)
        output.note(f"{count} events of {agent} up to commit {head.commit_ts}")
        return
    selection = Selection.of(client, agent, client.as_of(at, agent).commit_ts or 0, prefix)
    if prefix and not partial_names:
        _check_whole_names(selection)
    with _open_output(target) as file:
        write = _write_text if file_format == "text" else dump_file.write_json
        count = write(file, selection)
        if target and not count:
            settings.require_agent(agent)
    destination = f", in {target}" if target else ""
    output.note(f"{counted(count, 'key')} of {agent} at commit {selection.commit_ts}{destination}")


def _check_whole_names(selection: Selection) -> None:
    """Keep the keys of `user-10` out of a file that is meant for `user-1`."""
    from statehouse._client.calls import partial_names  # Slow to import.

    if may_cut(selection.prefix):
        partial_names.check(selection.agent_id, selection.prefix, selection.keys())


def _proven_events(client: Statehouse, agent: str, end_ts: int) -> Iterator[ReplayEvent]:
    """Yield an agent's events with their proofs. Then raise if a value of theirs was erased."""
    erased_count = 0
    for event in client.replay(agent, end_ts=end_ts, with_proof=True):
        erased_count += _count_erased(event)
        yield event
    if sum(map(_count_erased, client.replay(agent, end_ts=end_ts, preview_bytes=0))) > erased_count:
        raise dump_file.overtaken_error(agent)


def _count_erased(event: ReplayEvent) -> int:
    return sum(operation.erased for operation in event.operations)


def _warning_of_other_agents(
    events: Iterable[ReplayEvent], namespace: str, agent: str
) -> Iterator[ReplayEvent]:
    """Pass the events on, and then warn if their proofs give away the names of other agents."""
    others: set[tuple[str, str]] = set()
    for event in events:
        if event.proof is not None:
            others |= body_of(event.proof.body).agents() - {(namespace, agent)}
        yield event
    if others:
        examples = ", ".join("/".join(names) for names in sorted(others)[:_AGENTS_NAMED_MAX])
        output.note(
            f"Warning: the proofs name {counted(len(others), 'other agent')}, such as {examples},"
            " and the keys that these commits read or wrote there. Whoever gets the file can"
            " decode those names."
        )


@contextmanager
def _open_output(target: Path | None) -> Iterator[IO[str]]:
    """Yield stdout, or a file that replaces `target` atomically on success."""
    if target is None:
        yield sys.stdout
        output.sync_stdout()
        return
    with replacing(target) as file:
        yield file


def _write_text(file: IO[str], selection: Selection) -> int:
    """Write one line for each key, and return their number."""
    head = f"agent {selection.agent_id}, namespace {selection.client.namespace}"
    lines = [f"# {head}, commit {selection.commit_ts}"]
    count = 0
    # The heading waits for the first page, so that a refused read prints nothing.
    for page in selection.pages():
        for row, _ in page:
            encoded = json.dumps(value_to_dict(row.value), ensure_ascii=False)
            lines.append(f"{row.key}  v={row.version}  commit={row.commit_ts}  {encoded}")
        file.writelines(output.escape(line) + "\n" for line in lines)
        lines, count = [], count + len(page)
    file.writelines(output.escape(line) + "\n" for line in lines)
    return count


# -- Loading


@command("agent")
@click.argument("file", type=UserFile("rb"))
@click.option(
    "--merge",
    is_flag=True,
    help="Allow loading into an agent that has keys. Keys in FILE are overwritten; others remain.",
)
@reason_option
@creates_database
def load(settings: Settings, agent: str, file: IO[bytes], merge: bool) -> None:
    """Import a dump into AGENT.

    If FILE is "-", it is read from stdin. Fails if the agent already has keys, unless --merge is
    given.
    """
    contents = dump_file.parse(file)
    before = settings.client.snapshot(agent)
    if before.records and not merge:
        raise click.ClickException(
            f"agent {agent!r} has {counted(len(before.records), 'key')}: "
            "load into another agent, or use --merge"
        )
    entries = contents.entries
    ttls = dump_file.ttls_of(settings.client, before)
    changed = [entry for entry in entries if _differs(entry, before, ttls.get(entry.key))]
    unchanged = len(entries) - len(changed)
    remaining = _remaining_commits(contents, before, ttls) if changed else []
    # An interrupted load leaves a prefix of the commits, or else only keys from the file.
    is_resumable = remaining if contents.commits else len(before.records) == unchanged
    operation: GenericOperation = "load" if is_resumable else "merge"
    for ownership in contents.ownerships + settings.client.ownerships.list(agent):
        ownership.check(operation, agent, [entry.key for entry in changed])
    batches = remaining or [Commit(batch, {}) for batch in _batches(changed)]
    commits = _write(settings, contents, batches, before)
    summary = {"agent_id": agent, "keys": len(entries), "written": len(changed)}
    text = f"wrote {counted(len(changed), 'key')} to {agent}, {unchanged} unchanged"
    settings.show(summary | {"commits": commits}, text)


def _differs(entry: Entry, before: Snapshot, ttl: timedelta | None) -> bool:
    existing = before.records.get(entry.key)
    if entry.is_delete:
        return existing is not None
    return (
        existing is None
        or not same(existing.value, entry.value)
        or existing.attachment != entry.attachment
        or ttl != entry.ttl
    )


def _remaining_commits(
    contents: Dump, before: Snapshot, ttls: dict[str, timedelta]
) -> list[Commit]:
    """Return the batches of a dump's commits that follow the agent's state, if they pass it."""
    batches = [
        Commit(batch, commit.metadata)
        for commit in contents.commits
        for batch in _batches(commit.entries)
    ]
    differing = set(before.records)
    for position, batch in enumerate(batches):
        if not differing:
            return batches[position:]
        for entry in batch.entries:
            if _differs(entry, before, ttls.get(entry.key)):
                differing.add(entry.key)
            else:
                differing.discard(entry.key)
    return []


def _write(
    settings: Settings, contents: Dump, batches: list[Commit], before: Snapshot
) -> list[int]:
    """Write the declarations first, and last the attributes by which the agent is found."""
    client, agent = settings.client, before.agent_id
    is_tagged = not contents.attributes or client.get_attributes(agent) == contents.attributes
    if not (batches or is_tagged):
        batches = [Commit([], {})]
    commits: list[int] = []
    known_at = dict.fromkeys(before.records, before.commit_ts)
    try:
        for batch in batches:
            # `memory revert` must know an operator's write after an erasure too.
            note = batch.metadata or {"extra": markers.keep("actor")}
            with client.begin_transaction(**settings.metadata | note) as tx:
                tx.require_not_erased(agent, since=before.commit_ts)
                for entry in batch.entries:
                    _buffer(tx, agent, entry, known_at.get(entry.key))
                for ownership in () if commits else contents.ownerships:
                    tx.own(agent, ownership)
                if batch is batches[-1] and contents.attributes:
                    tx.set_attributes(agent, contents.attributes, sort_key=contents.sort_key)
                commits.append(tx.commit())
            known_at |= {entry.key: commits[-1] for entry in batch.entries}
    except BaseException as error:  # including KeyboardInterrupt
        counts = [len(batch.entries) for batch in batches]
        progress = f"stopped after {sum(counts[: len(commits)])} of {counted(sum(counts), 'key')}"
        conflicts = error.conflicts if isinstance(error, ConflictError) else ()
        if any(conflict.is_erasure for conflict in conflicts):
            raise click.ClickException(
                f"{progress}, because agent {agent!r} was removed or some of its values were"
                " erased. Find out why before you load it again with --merge, which would write"
                " the file's values back"
            ) from None
        output.note(f"{progress}; use --merge to resume")
        raise
    return commits


def _buffer(tx: Transaction, agent: str, entry: Entry, known_at: int | None) -> None:
    """Buffer a change of a key that is absent, or else unchanged since commit_ts `known_at`."""
    if entry.is_delete:
        tx.delete(agent, entry.key, if_unchanged_since=known_at)
    else:
        value = Attached(entry.value, entry.attachment)
        tx.write(
            agent,
            entry.key,
            value,
            ttl=entry.ttl,
            if_absent=known_at is None,
            if_unchanged_since=known_at,
        )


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
