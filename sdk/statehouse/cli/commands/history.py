"""The `history`, `blame`, `explain`, `diff` and `label` commands."""

import sys
from collections.abc import Iterable, Iterator
from itertools import chain, islice, pairwise
from typing import Any

import click

from statehouse import conversations
from statehouse._values.formatting import format_ts, one_line
from statehouse.cli.commands.explanation import (
    UNKNOWN_SOURCES,
    explanation_lines,
    last_answer,
    last_page,
)
from statehouse.cli.commands.followed_words import print_followed_words
from statehouse.cli.commands.model_requests import ThreadRequests, print_requests_of_commit
from statehouse.cli.common import output
from statehouse.cli.common.conversation import diff_lines, raw_option
from statehouse.cli.common.settings import (
    Point,
    Settings,
    at_option,
    check_one_point,
    command,
    key_address,
    key_or_memory,
    note_commits_in_second,
    point,
    prefix_option,
    reason_option,
    version_option,
)
from statehouse.conversations._attribution.causes import has_unknown_sources
from statehouse.conversations._threads.deleted import check_not_erased, find_deletion
from statehouse.conversations._threads.last_answer import unreadable_end
from statehouse.conversations._threads.redaction import for_display
from statehouse.errors import (
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    PointOutOfRangeError,
    StatehouseError,
)
from statehouse.integrations.langgraph._decoder.files import UNKNOWN_REDUCER
from statehouse.models.diff import ABSENT, format_write
from statehouse.models.events import format_author, format_metadata, shown_reason
from statehouse.models.history import FieldBlame, KeyVersion


@command()
@key_or_memory
@click.option("--reverse", is_flag=True, help="List the newest version first.")
@click.option(
    "--limit", type=click.IntRange(min=0), default=0, help="Maximum number of versions; 0 for all."
)
def history(settings: Settings, agent: str, key: str, reverse: bool, limit: int) -> None:
    """Show every version of KEY of AGENT, including deletes.

    A value that is too long for its line is shown as the fields that changed.

    For the changes to all keys of AGENT, use `replay`.
    """
    entries: Iterable[KeyVersion | str]
    if settings.json:
        versions = settings.client.history(agent, key, reverse=reverse, limit=limit or None)
        entries = map(for_display, versions)
    else:
        entries = _history_lines(settings, agent, key, reverse, min(limit, sys.maxsize) or None)
    if not output.stream(entries):
        output.fail(f"Key not found: {settings.agent_text(agent)} never had {key!r}")


def _history_lines(
    settings: Settings, agent: str, key: str, reverse: bool, limit: int | None
) -> Iterator[str]:
    # In reverse, the last line needs one more version to be compared with.
    count = limit + 1 if limit and reverse else limit
    stored = settings.client.history(
        agent, key, reverse=reverse, limit=count, preview_bytes=settings.compared_bytes()
    )
    versions: Iterator[KeyVersion | None] = map(for_display, stored)
    padded = chain(versions, [None]) if reverse else chain([None], versions)
    for pair in islice(pairwise(padded), limit):
        previous, version = reversed(pair) if reverse else pair
        if version is not None:
            yield _format_version(agent, version, previous)


def _format_version(agent: str, version: KeyVersion, previous: KeyVersion | None) -> str:
    parts = [f"v={version.version}", f"commit={version.commit_ts}", format_ts(version.committed_at)]
    if version.agent_id != agent:
        parts.append(f"agent={one_line(version.agent_id)}")
    if version.trimmed:
        parts.append("(trimmed, up to the next version listed)")
    elif version.erased:
        parts.append("(erased)")
    elif not version.exists:
        parts.append("deleted")
    elif previous is not None and previous.exists and previous.version == version.version - 1:
        parts.append(format_write(previous.value, version.value))
    else:
        parts.append(format_write(ABSENT, version.value))
    return "  ".join([*parts, *format_metadata(version.metadata, version.login)])


@command("agent")
@at_option("Use the state at this point")
@prefix_option
@click.option("--no-fields", is_flag=True, help="Do not break objects down by field.")
def blame(settings: Settings, agent: str, at: Point | None, prefix: str, no_fields: bool) -> None:
    """Show which commit set each key and field of AGENT.

    To see what that commit had read, use `explain`.
    """
    keys = for_display(settings.client.blame(agent, at, prefix=prefix, fields=not no_fields))
    rows = []
    for key in keys:
        rows.append(_row(key.key, key.last))
        rows += [_row(f"  .{name}", field) for name, field in key.fields.items()]
    if keys and not settings.json:
        output.table(("KEY", "VERSION", "COMMIT", "WHEN", "ACTOR", "REASON"), rows)
    else:
        matching = f" with prefix {prefix!r}" if prefix else ""
        settings.show(keys, f"Agent {agent!r} has no keys{matching} at that point.")


def _row(name: str, setter: KeyVersion | FieldBlame) -> tuple[object, ...]:
    timestamp = format_ts(setter.committed_at)
    author = "  ".join(format_author(setter.metadata.actor, setter.login))
    if isinstance(setter, FieldBlame) and setter.is_uncertain:
        reason = "unknown: set then or earlier, in erased or trimmed history"
    else:
        reason = one_line(shown_reason(setter.metadata)) if setter.txn_id else "trimmed"
    return (one_line(name), setter.version, setter.commit_ts, timestamp, author, reason)


@command()
@click.argument("agent")
@click.argument("key", required=False)
@at_option("Explain the value at this point")
@version_option
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=1000,
    show_default=True,
    help="Maximum number of commits.",
)
@click.option("--full", is_flag=True, help="Print the whole tree, and all of each value.")
@click.option(
    "--request",
    is_flag=True,
    help="Print what the model was given and replied for a thread's last answer, or in the step of"
    " the commit that --at names.",
)
@click.option(
    "--text",
    metavar="WORDS",
    help="Follow words that a thread's answer ignored, to see where they got lost.",
)
@raw_option
def explain(
    settings: Settings, agent: str, key: str | None, full: bool, raw: bool, **options: Any
) -> None:
    """Explain a thread's answer, or the value of KEY of AGENT.

    Prints a tree: the commit that wrote the value, then recursively the commits that it read from
    or was caused by, with the values that were read. Each commit is expanded once, and the most
    distant ones of a long tree are omitted. The commits of a framework integration are shown as
    messages and tool calls.

    A thread without KEY, a long conversation or a commit with very many reads is summarized as one
    line for each input. The words that it shares with the answer but not the question are
    highlighted. The order is a guess: by those words, then by search rank.

    Without KEY, AGENT is a thread, whose last answer is explained, or the name of a memory, such as
    memories/u217/address. A deleted thread is explained as it was just before its deletion.

    If the answer of a LangGraph thread ignored something, pass those words as --text. It shows
    where the thread first had them, which step removed them, which model calls were given them,
    and whether the replies had them.
    Pass the ts of a line as --at, with --request, to see what that step's model was given.

    If a LangGraph thread was run with record_requests=True, what its model was given is compared
    with the thread and with the node's earlier calls, and a failed step shows its traceback.

    For the other direction, who has read this value, use `impact`.
    """
    check_one_point(options)
    may_be_thread = key is None and options["version"] is None
    text, wants_request = options.pop("text"), options.pop("request")
    if text is not None and (not may_be_thread or wants_request or raw):
        raise click.UsageError("--text cannot be combined with KEY, --version, --request or --raw")
    commit_ts = options["at"] if isinstance(options["at"], int) else 0
    may_name_step = may_be_thread and wants_request and commit_ts > 0
    if may_name_step and print_requests_of_commit(settings, agent, commit_ts):
        return
    if may_be_thread:
        options["at"] = _point_before_deletion(settings, agent, options["at"])
    if text is not None:
        print_followed_words(settings, agent, text, options["at"], full=full)
        return
    page = last_page(settings.client, agent, options["at"]) if may_be_thread else None
    requests = None
    if page is not None and page.framework == "langgraph":
        check_not_erased(page)
        requests = ThreadRequests(settings, page, commit_ts, full=full)
    if page is not None and (loss := unreadable_end(page)) and loss != UNKNOWN_REDUCER:
        output.note(
            f"The latest turn cannot be read in full: {one_line(loss)}. So this is about the"
            " thread's last step, which may not be an answer."
        )
    if wants_request:
        if requests is None:
            output.fail(
                f"--request needs a LangGraph thread and no KEY, and {agent!r} is not that."
            )
        requests.print_requests()
        return
    answer = last_answer(settings.client, page) if page else None
    if answer:
        key, options["at"] = answer
    elif page is not None:
        check_not_erased(page)
    agent, key = key_address(agent, key)
    explanation = for_display(settings.client.explain(agent, key, **options))
    if settings.json:
        output.json_document(explanation)
    elif root := explanation.root:
        for line in explanation_lines(
            settings, explanation, root, is_answer=bool(answer), full=full, raw=raw
        ):
            click.echo(line)
        if not raw and has_unknown_sources(root.metadata):
            output.line(UNKNOWN_SOURCES)
        if requests is not None and not raw:
            requests.print_summary()
    if explanation.root is None:
        output.fail(f"Key not found: {settings.agent_text(agent)} has no {key!r} at that point")


def _point_before_deletion(settings: Settings, agent: str, at: Point | None) -> Point | None:
    """Return `at`, or an earlier point if the agent is a thread that had been deleted by then."""
    deletion = None
    try:
        if not conversations.list_paths(settings.client, agent, at):
            deletion = find_deletion(settings.client, agent, at)
    except PointOutOfRangeError:
        raise
    except (InvalidRequestError, NotFoundError, PermissionDeniedError):
        pass  # It may be the name of a memory, and no agent at all.
    if deletion is None:
        return at
    if deletion.history != "kept":
        output.fail(deletion.notice(agent))
    output.note(deletion.notice(agent))
    return deletion.last_intact_ts


class DiffError(click.ClickException):
    """An error with `--exit-code`, where code 1 is reserved for "differences found"."""

    exit_code = 2


@command("agent")
@click.argument("a", type=point, required=False)
@click.argument("b", type=point, required=False)
@click.option("--with", "other", metavar="OTHER", help="Compare AGENT at A with OTHER at B.")
@prefix_option
@click.option("--exit-code", is_flag=True, help="Exit like diff(1): 0 same, 1 different, 2 error.")
@raw_option
def diff(settings: Settings, agent: str, exit_code: bool, raw: bool, **options: Any) -> None:
    """Compare two points of AGENT, or two agents.

    A and B are each a commit, a timestamp or a label. B defaults to now. Keys are marked + if
    added, - if removed, and ~ if changed, followed by the fields that changed. A framework's
    thread or session is compared as a conversation, unless --prefix selects keys.
    """
    if options["a"] is None and options["other"] is None:
        raise click.UsageError("pass a point to compare with, or another agent with --with")
    try:
        for name in filter(None, (agent, options["other"])):
            settings.require_agent(name)
        note_commits_in_second(settings, agent, options["a"])
        note_commits_in_second(settings, options["other"] or agent, options["b"])
        changes = for_display(settings.client.diff(agent, **options))
        is_raw = raw or settings.json or options["prefix"]
        lines = changes.lines() if is_raw else diff_lines(settings, changes)
    except StatehouseError as error:
        if exit_code:
            raise DiffError(output.escape(str(error))) from error
        raise
    if changes or settings.json:
        settings.show(changes, "\n".join(lines))
    else:
        output.note("no differences")
    if changes and exit_code:
        raise click.exceptions.Exit(1)


@click.group()
def label() -> None:
    """Manage named points in an agent's history.

    A label can be used wherever a commit number is accepted.
    """


@command("agent", "name", group=label, name="set")
@at_option("Label this point instead of now")
@reason_option
def set_label(settings: Settings, agent: str, name: str, at: Point | None) -> None:
    """Create or move the label NAME of AGENT."""
    commit_ts = settings.client.labels.set(agent, name, at, **settings.metadata)
    document = {"agent_id": agent, "name": name, "commit_ts": commit_ts}
    settings.show(document, f"{name} is commit {commit_ts}")


@command("agent", group=label, name="list")
def list_labels(settings: Settings, agent: str) -> None:
    """List the labels of AGENT, and when each was set."""
    settings.show_table(
        ("NAME", "COMMIT", "SET"),
        settings.client.labels.list(agent),
        lambda label: (label.name, label.commit_ts, format_ts(label.set_at_time)),
        empty=f"Agent {agent!r} has no labels.",
    )


@command("agent", "name", group=label)
@reason_option
def delete(settings: Settings, agent: str, name: str) -> None:
    """Delete the label NAME of AGENT."""
    settings.client.labels.delete(agent, name, **settings.metadata)
    document = {"agent_id": agent, "name": name, "deleted": True}
    settings.show(document, f"deleted label {name}")
