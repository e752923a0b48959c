"""`threads --assign-users`: takes the users of stored threads from their state or from a file."""

import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import click

from statehouse import Statehouse
from statehouse._values.formatting import one_line
from statehouse.cli.common import output
from statehouse.cli.common.settings import ACTOR, Settings
from statehouse.conversations import Thread, find_threads
from statehouse.errors import (
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    PermissionDeniedError,
    StaleOwnerError,
    StatehouseError,
    TrimmedError,
)
from statehouse.integrations.langgraph._format.user_field import UserField, state_user_name
from statehouse.integrations.langgraph._transfer.assignment import (
    Assignment,
    UserSource,
    assign,
    examine,
)
from statehouse.integrations.langgraph._transfer.user_table import UserTable

_PAGE_SIZE: Final = 500
_THREADS_SHOWN: Final = 20


@dataclass(slots=True)
class _Report:
    """What happens to the examined threads. Each is in exactly one of the lists.

    Attributes:
        assigned: Those that gain a user.
        unchanged: Those that have a user, and gain none.
        without_user: Those that have no user, and no id in the field or the table.
        unreadable: Those that have no user, and in which the field cannot always be read.
        failed: Those that could not be written or contradict the table, and the table's ambiguous
            names, with the reason.
        not_found: Those that the table lists, but that are not among the listed threads.
        partly_read: How many of the first two kinds may have further users that cannot be read.
    """

    assigned: list[Assignment] = field(default_factory=list)
    unchanged: list[str] = field(default_factory=list)
    without_user: list[str] = field(default_factory=list)
    unreadable: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    not_found: list[str] = field(default_factory=list)
    partly_read: int = 0


def assign_users(
    settings: Settings, field_or_file: str, filters: dict[str, Any], *, dry_run: bool, yes: bool
) -> None:
    """Preview and assign the users of the threads that match the filters."""
    try:
        is_file = field_or_file.lower().endswith(".csv")
        path = Path(os.path.expanduser(field_or_file))
        user_source = UserTable.read(path) if is_file else UserField(field_or_file)
    except InvalidRequestError as error:
        raise click.UsageError(str(error)) from None
    if not is_file:
        if filters["framework"] not in (None, "langgraph"):
            raise click.UsageError("only LangGraph threads have fields; for others, pass FILE.csv")
        filters = filters | {"framework": "langgraph"}
    if not (dry_run or yes or sys.stdin.isatty()):
        raise click.UsageError("pass --yes to assign users without a terminal, or --dry-run")

    client = settings.client.with_options(stale=False)
    report, threads = _Report(), []
    with output.live_line() as show_progress:
        for thread in _threads(client, filters):
            threads.append(thread)
            show_progress(f"Listing thread {len(threads):,}")
        if isinstance(user_source, UserTable):
            user_source = _resolve_names(user_source, threads, report)
        _preview(client, user_source, threads, report, show_progress)
    if report.assigned and not dry_run:
        if not yes:
            output.note(_text(report, user_source, is_preview=True))
            question = "A thread keeps its users, and `forget` erases it with them. Assign?"
            click.confirm(question, abort=True, err=True)
        try:
            with output.live_line() as show_progress:
                _apply(client, user_source, report, show_progress)
        except (KeyboardInterrupt, StatehouseError):
            output.note("some threads may have been assigned; run the same command again to finish")
            raise
    settings.show(
        _document(report, dry_run=dry_run), _text(report, user_source, is_preview=dry_run)
    )
    if report.unreadable or report.failed or report.not_found:
        raise click.exceptions.Exit(output.EXIT_FAILED)


def _resolve_names(table: UserTable, threads: list[Thread], report: _Report) -> UserTable:
    """Return a table by agent, and report its names that stand for no thread or for several."""
    agents_by_name = table.agents_by_name(threads)
    for name, agent_ids in sorted(agents_by_name.items()):
        if not agent_ids:
            report.not_found.append(name)
        elif len(agent_ids) > 1:
            # A wrong guess would let one customer's request erase another's thread.
            examples = " or ".join(sorted(agent_ids)[:3])
            report.failed[name] = f"it may be {examples}; use its full name, or pass --framework"
    return table.resolved(agents_by_name)


def _preview(
    client: Statehouse,
    user_source: UserSource,
    threads: list[Thread],
    report: _Report,
    show_progress: Callable[[str], None],
) -> None:
    for number, thread in enumerate(threads, start=1):
        show_progress(f"Reading thread {number:,} of {len(threads):,}")
        if (
            isinstance(user_source, UserTable)
            and thread.agent_id not in user_source.users_by_thread
        ):
            (report.unchanged if thread.users else report.without_user).append(thread.agent_id)
            continue
        try:
            assignment = examine(client, thread.agent_id, user_source)
        except NotFoundError:
            continue  # It was deleted after it was listed.
        except (PermissionDeniedError, TrimmedError):
            report.unreadable.append(thread.agent_id)
            continue
        if assignment.new_users:
            report.assigned.append(assignment)
        elif assignment.is_contradicted:
            report.failed[thread.agent_id] = _contradiction(assignment)
        elif assignment.current_users:
            report.unchanged.append(thread.agent_id)
        elif assignment.is_complete:
            report.without_user.append(thread.agent_id)
        else:
            report.unreadable.append(thread.agent_id)
        has_a_user = bool(assignment.new_users or assignment.current_users)
        if has_a_user and not assignment.is_complete:
            report.partly_read += 1


def _contradiction(assignment: Assignment) -> str:
    return f"it belongs to {', '.join(assignment.current_users)}, but the file lists another user"


def _threads(client: Statehouse, filters: dict[str, Any]) -> Iterator[Thread]:
    """Yield each matching thread once, including those that become active during the listing."""
    query: dict[str, Any] = filters | {"limit": _PAGE_SIZE}
    seen: set[str] = set()
    # A thread that becomes active moves ahead of the cursor. Listing is cheap beside reading a
    # thread, so the list is simply read a second time.
    for _ in range(2):
        cursor = None
        while page := find_threads(client, **query, cursor=cursor):
            for thread in page:
                if thread.agent_id not in seen:
                    seen.add(thread.agent_id)
                    yield thread
            cursor = page[-1].cursor


def _apply(
    client: Statehouse,
    user_source: UserSource,
    report: _Report,
    show_progress: Callable[[str], None],
) -> None:
    """Write the planned assignments, and change the report to what was written."""
    planned, report.assigned = report.assigned, []
    for number, assignment in enumerate(planned, start=1):
        show_progress(f"Assigning {number:,} of {len(planned):,}")
        agent_id = assignment.agent_id
        try:
            applied = assign(client, assignment, user_source, actor=ACTOR)
        except NotFoundError:
            continue  # It was deleted after the preview.
        except (ConflictError, StaleOwnerError):
            report.failed[agent_id] = "it is in use; run this again later"
        except PermissionDeniedError:
            report.failed[agent_id] = "you may not write it"
        else:
            if applied.new_users:
                report.assigned.append(applied)
            elif applied.is_contradicted:
                report.failed[agent_id] = _contradiction(applied)
            elif applied.current_users:  # Its own saver assigned it meanwhile.
                report.unchanged.append(agent_id)


def _document(report: _Report, *, dry_run: bool) -> dict[str, Any]:
    assigned = [
        {
            "agent_id": assignment.agent_id,
            "new_users": list(assignment.new_users),
            "earlier_users": list(assignment.current_users),
        }
        for assignment in report.assigned
    ]
    return {
        "dry_run": dry_run,
        "assigned": assigned,
        "unchanged": report.unchanged,
        "without_user": report.without_user,
        "unreadable": report.unreadable,
        "failed": report.failed,
        "not_found": report.not_found,
        "partly_read": report.partly_read,
    }


def _text(report: _Report, user_source: UserSource, *, is_preview: bool) -> str:
    verb = "would assign" if is_preview else "assigned"
    lines = [f"{verb} a user to {_count(len(report.assigned))}"]
    lines += _listed([_describe(assignment) for assignment in report.assigned])
    if report.unchanged:
        lines.append(f"already assigned: {_count(len(report.unchanged))}")
    if report.without_user:
        count = _count(len(report.without_user))
        if isinstance(user_source, UserTable):
            lines.append(f"still without a user, as the file lists none: {count}")
        else:
            lines.append(f"still without a user, as {user_source.path} never had an id: {count}")
        lines += _listed(report.without_user)
    if report.unreadable:
        count = _count(len(report.unreadable))
        lines.append(f"unknown, as the state is encrypted, trimmed or unreadable: {count}")
        lines += _listed(report.unreadable)
    if report.partly_read:
        count = _count(report.partly_read)
        lines.append(f"may have further users in checkpoints that cannot be read: {count}")
    if report.failed:
        lines.append(f"not assigned: {_count(len(report.failed))}")
        lines += _listed([f"{agent_id}: {why}" for agent_id, why in report.failed.items()])
    if report.not_found:
        count = _count(len(report.not_found))
        lines.append(f"in the file, but unknown, deleted or filtered out: {count}")
        lines += _listed(report.not_found)
    return "\n".join(lines)


def _describe(assignment: Assignment) -> str:
    name = state_user_name()
    conditions = " ".join(f"{name}={user_id}" for user_id in assignment.new_users)
    line = f"{assignment.agent_id}  {conditions}"
    if assignment.current_users:
        return f"{line}  (shared: it already has {', '.join(assignment.current_users)})"
    if len(assignment.new_users) > 1:
        return f"{line}  (shared)"
    return line


def _listed(entries: list[str]) -> list[str]:
    lines = [f"  {one_line(entry)}" for entry in entries[:_THREADS_SHOWN]]
    if len(entries) > _THREADS_SHOWN:
        lines.append(f"  and {len(entries) - _THREADS_SHOWN:,} more; -o json lists them all")
    return lines


def _count(threads: int) -> str:
    return "1 thread" if threads == 1 else f"{threads:,} threads"
